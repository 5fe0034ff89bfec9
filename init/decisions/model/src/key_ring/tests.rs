use base::certificates::CertificateAuthority;

use crate::key_ring::*;

const CA: SharedKey = SharedKey::Authority(CertificateAuthority::Cluster);

fn build_keys(number: u8) -> KeySet {
    let pair = |key: SharedKey| {
        let secret = match key {
            SharedKey::Encryption => encryption::render_entry(&format!("key{number}"), &[number; 32]),
            _ => Zeroizing::new(format!("secret {key} {number}\n")),
        };
        (
            key,
            KeyPair {
                secret: SecretText(secret),
                public: format!("public {number}\n"),
                chain: format!("chain {number}"),
            },
        )
    };
    SharedKey::ALL.map(pair).into()
}

fn prepare(ring: &mut KeyRing, old: u8, is_after_theft: bool) {
    ring.prepare(build_keys(old), build_keys(old + 1), is_after_theft);
}

fn read_file(ring: &KeyRing, path: &str) -> String {
    ring.render_files().into_iter().find(|(found, ..)| *found == path).unwrap().2.to_string()
}

fn list_key_names(config: &str) -> Vec<&str> {
    config.lines().filter_map(|line| line.trim().strip_prefix("- name: ")).collect()
}

#[test]
fn each_stage_puts_the_key_in_use_first() {
    let mut ring = KeyRing::default();
    prepare(&mut ring, 1, false);
    let stages: [(_, &[u8]); 4] =
        [(KeyStage::Old, &[1]), (KeyStage::Trust, &[1, 2]), (KeyStage::Use, &[2, 1]), (KeyStage::Drop, &[2])];
    for (stage, numbers) in stages {
        assert!(ring.enter(stage, [7; 32]));
        let ring = KeyRing::parse(&ring.to_json()).unwrap();
        let bundle: String = numbers.iter().map(|number| format!("public {number}\n")).collect();
        assert_eq!(read_file(&ring, paths::CLUSTER_CA), bundle);
        assert_eq!(read_file(&ring, CA.path()), format!("secret ca {}\n", numbers[0]));
        assert_eq!(read_file(&ring, paths::CLUSTER_RECORD), format!("public {}\n", numbers[0]));
        let config = read_file(&ring, paths::ENCRYPTION_CONFIG);
        assert_eq!(encryption::check_config(config.as_bytes()), Ok(()));
        assert_eq!(list_key_names(&config), numbers.iter().map(|it| format!("key{it}")).collect::<Vec<_>>());
        assert_eq!(ring.find_other_identity().is_some(), numbers.len() == 2);
        assert_eq!(ring.find_chain(CA), if numbers[0] == 2 { "chain 2" } else { "" });
        assert_eq!(ring.local.former_node_key.is_some(), stage == KeyStage::Drop);
    }
}

#[test]
fn retired_ring_keeps_only_what_snapshots_and_absent_workers_need() {
    for is_after_theft in [false, true] {
        let mut ring = KeyRing::default();
        prepare(&mut ring, 1, is_after_theft);
        ring.enter(KeyStage::Drop, [7; 32]);
        ring.retire(100);
        ring.retire(200);
        let json = String::from_utf8(ring.to_json().to_vec()).unwrap();
        let is_kept = |key: SharedKey| json.contains(&format!("secret {key} 1"));
        let kept: Vec<_> = SharedKey::ALL.into_iter().filter(|key| is_kept(*key)).collect();
        assert_eq!(kept, Vec::from_iter((!is_after_theft).then_some(SharedKey::Identity)));
        assert!(!ring.enter(KeyStage::Use, [7; 32]), "the last step is final");
        assert_eq!((ring.replaced_at[&CA], ring.former_identities.len()), (100, 1));

        // A later replacement is undone after its key was used.
        prepare(&mut ring, 2, false);
        ring.retire(300);
        assert_eq!((ring.replaced_at[&CA], ring.find_chain(CA)), (100, "chain 2"));
        let config = read_file(&ring, paths::ENCRYPTION_CONFIG);
        ring.local.has_restored_data = true;
        let for_snapshots = ring.revise_encryption(&config).unwrap();
        assert_eq!(list_key_names(&for_snapshots), ["key2", "key1", "key3"]);
        ring.local.has_restored_data = false;
        assert_eq!(*ring.revise_encryption(&for_snapshots).unwrap(), config);
    }
}

#[test]
fn damage_is_found_without_quoting_a_key() {
    let mut ring = KeyRing::default();
    prepare(&mut ring, 1, false);
    let json = String::from_utf8(ring.to_json().to_vec()).unwrap();
    for damaged in
        [json.replace("secret ca 2", "secret ca 3"), json.replace("\"stage\":\"old\"", "\"stage\":[\"secret\"]")]
    {
        let error = KeyRing::parse(damaged.as_bytes()).err().unwrap();
        assert!(matches!(&error, ReadError::Damaged(reason) if !reason.contains("secret")), "{error:?}");
    }
    let newer = json.replace("\"format\":1", "\"format\":2");
    assert!(matches!(KeyRing::parse(newer.as_bytes()), Err(ReadError::Newer(_))));
}

#[test]
fn replacement_that_the_cluster_never_learns_of_leaves_the_position() {
    let mut ring = KeyRing::default();
    prepare(&mut ring, 1, false);
    assert_eq!(ring.position_of_files(), KeyPosition::default());
    ring.enter(KeyStage::Drop, [7; 32]);
    ring.local.has_restored_data = true;
    let config = ring.revise_encryption(&read_file(&ring, paths::ENCRYPTION_CONFIG)).unwrap();
    assert_eq!(list_key_names(&config), ["key2", "key1"], "a restore may come before the old key is retired");
    ring.retire(1);
    let ended = ring.position();
    for _ in 0..2 {
        prepare(&mut ring, 2, false);
        assert_eq!(ring.position_of_files(), ended);
    }
    ring.enter(KeyStage::Trust, [7; 32]);
    assert!(ring.position_of_files() == ring.position() && ring.position().digest != ended.digest);
}

#[test]
fn ring_of_an_older_backup_is_left_behind_and_one_of_the_same_or_the_next_replacement_is_not() {
    let replace = |mut ring: KeyRing, old, time| {
        prepare(&mut ring, old, false);
        let open = ring.clone();
        ring.enter(KeyStage::Drop, [7; 32]);
        ring.retire(time);
        (open, ring)
    };
    let (_, first) = replace(KeyRing::default(), 1, 100);
    let (open, second) = replace(first.clone(), 2, 200);
    // Each machine notes its own time.
    let (next, _) = replace(replace(first.clone(), 2, 190).1, 3, 300);
    let [trusting, using, dropping] = [KeyStage::Trust, KeyStage::Use, KeyStage::Drop].map(|stage| {
        let mut ring = open.clone();
        ring.enter(stage, [7; 32]);
        ring
    });
    // Each ring is a later state of the cluster than the one before it.
    let rings = [KeyRing::default(), first, open, trusting, using, dropping, second, next];
    let left_behind = rings.each_ref().map(|own| rings.iter().filter(|other| own.has_left_behind(other)).count());
    assert_eq!(left_behind, [0, 1, 1, 1, 3, 4, 4, 4]);
    for (own, count) in rings.iter().zip(left_behind) {
        assert!(rings[..count].iter().all(|other| own.has_left_behind(other)));
    }
}

#[test]
fn replacements_that_were_undone_do_not_hide_one_that_was_finished() {
    let end = |mut ring: KeyRing, old, stage| {
        prepare(&mut ring, old, false);
        ring.enter(KeyStage::Trust, [7; 32]);
        ring.enter(stage, [7; 32]);
        ring.retire(100);
        ring
    };
    let finished = end(KeyRing::default(), 1, KeyStage::Drop);
    let undone = end(finished.clone(), 2, KeyStage::Old);
    let undone_again = end(undone.clone(), 3, KeyStage::Old);
    let rings = [finished, undone, undone_again];
    for own in &rings {
        assert!(own.has_left_behind(&KeyRing::default()));
        assert!(!rings.iter().any(|other| own.has_left_behind(other)));
    }
}
