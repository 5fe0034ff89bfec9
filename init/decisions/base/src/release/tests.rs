//! Tests with whole release files: built, read and damaged.

use std::io::Cursor;

use minisign::KeyPair;
use proptest::prelude::*;

use crate::release::manifest::ManifestError;
use crate::release::sample::{build_file, key_pairs, keys, manifest, sign};
use crate::release::signature::SignatureError;
use crate::release::trailer::{Extent, TrailerError};
use crate::release::*;

fn build_good_release() -> Vec<u8> {
    sample::build_release(&manifest())
}

fn open(file: &[u8]) -> Result<VerifiedRelease, ReleaseReadError> {
    read_release(&mut Cursor::new(file), &keys())
}

fn verify_image(release: &crate::release::VerifiedRelease, file: &[u8]) -> Result<(), ReleaseReadError> {
    let (image, rest) = file.split_at(release.manifest.verity.hash_offset as usize);
    crate::release::verity::BlockVerifier::new(&release.manifest.verity, rest)?.verify_blocks(0, image)
}

#[test]
fn changed_byte_in_image_padding_or_tree_is_found() {
    let file = crate::release::sample::build_release(&manifest());
    let release = read_release(&mut Cursor::new(&file), &keys()).unwrap();
    for offset in (0..3 * 4096).step_by(31) {
        let mut changed = file.clone();
        changed[offset] ^= 1;
        assert!(verify_image(&release, &changed).is_err(), "byte {offset}");
    }
}

#[test]
fn manifest_json_matches_the_snapshot() {
    insta::assert_snapshot!(String::from_utf8(manifest().to_bytes().unwrap()).unwrap());
}

#[test]
fn release_signed_with_either_key_is_read() {
    let bytes = manifest().to_bytes().unwrap();
    for pair in [0, 1] {
        let file = build_file(&bytes, &sign(pair, &bytes));
        let release = open(&file).unwrap();
        assert_eq!((release.manifest.clone(), release.length), (manifest(), file.len() as u64));
        assert_eq!(release.key, keys().ids()[pair]);
        verify_image(&release, &file).unwrap();
    }
}

#[test]
fn damaged_image_fails_the_digest_check() {
    let mut file = build_good_release();
    file[4999] ^= 1;
    let release = open(&file).unwrap();
    assert!(matches!(verify_image(&release, &file), Err(ReleaseReadError::Block { .. })));
}

#[test]
fn release_with_unknown_key_is_rejected_before_parsing() {
    let unknown_pair = KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::Ed25519).unwrap();
    let signature = minisign::sign(None, &unknown_pair.sk, Cursor::new(b"{"), None, None).unwrap().into_string();
    let error = open(&build_file(b"{", &signature)).unwrap_err();
    assert!(matches!(error, ReleaseReadError::Signature(SignatureError::UnknownKey { .. })), "{error}");
}

#[test]
fn changed_manifest_is_rejected() {
    let bytes = manifest().to_bytes().unwrap();
    let changed =
        ReleaseManifest { expires: "9999-01-01T00:00:00Z".parse().unwrap(), ..manifest() }.to_bytes().unwrap();
    let error = open(&build_file(&changed, &sign(0, &bytes))).unwrap_err();
    assert!(matches!(error, ReleaseReadError::Signature(SignatureError::Mismatch)), "{error}");
}

#[test]
fn truncated_release_is_rejected() {
    let file = build_good_release();
    for length in [0, 1, 63, 64, 5000, file.len() - 1] {
        let error = open(&file[..length]).unwrap_err();
        assert!(matches!(error, ReleaseReadError::Trailer(TrailerError::NoMagic)), "{length}: {error}");
    }
}

#[test]
fn contradictory_manifest_is_rejected_with_the_field() {
    type Change = fn(&mut ReleaseManifest);
    let cases: [(&str, Change); 11] = [
        ("kubernetes", |m| m.kubernetes = "1.37.1".into()),
        ("build", |m| m.build = 4),
        ("verity.algorithm", |m| m.verity.algorithm = "sha1".into()),
        ("verity.data_block_size", |m| m.verity.data_block_size = 512),
        ("verity.hash_block_size", |m| m.verity.hash_block_size = 0),
        ("erofs.length", |m| m.erofs.length = 0),
        ("verity.data_blocks", |m| m.verity.data_blocks = 1),
        ("verity.hash_offset", |m| m.verity.hash_offset = 4096),
        ("upgradable_from", |m| m.upgradable_from = "1.37.2-4".parse().unwrap()),
        ("lowest_allowed", |m| m.lowest_allowed = "1.37.2-4".parse().unwrap()),
        ("os.min", |m| m.os.min = 3),
    ];
    for (field, change) in cases {
        let mut contradictory = manifest();
        change(&mut contradictory);
        let bytes = contradictory.to_bytes().unwrap();
        let error = open(&build_file(&bytes, &sign(0, &bytes))).unwrap_err();
        let ReleaseReadError::Manifest(ManifestError::Contradiction { field: reported, .. }) = error else {
            panic!("{field}: {error}")
        };
        assert_eq!(reported, field);
    }
}

#[test]
fn hash_tree_that_does_not_end_at_the_manifest_is_rejected() {
    let mut long = manifest();
    long.erofs.length = 129 * 4096;
    (long.verity.data_blocks, long.verity.hash_offset) = (129, 129 * 4096);
    let bytes = long.to_bytes().unwrap();
    let error = open(&build_file(&bytes, &sign(0, &bytes))).unwrap_err().to_string();
    assert_eq!(
        error,
        "the release's manifest contradicts the file: verity.hash_offset + the tree's length is 540672. Expected 12288"
    );
}

#[test]
fn later_manifest_format_asks_for_an_upgrade() {
    let bytes = br#"{"format": 2, "erofs": "moved"}"#;
    let error = open(&build_file(bytes, &sign(0, bytes))).unwrap_err();
    assert!(matches!(error, ReleaseReadError::Manifest(ManifestError::Format(2))), "{error}");
}

#[test]
fn unknown_manifest_fields_are_ignored() {
    let text = String::from_utf8(manifest().to_bytes().unwrap()).unwrap();
    let text = text.replacen('{', "{\"later\": [1],", 1);
    assert_eq!(ReleaseManifest::parse(text.as_bytes()).unwrap(), manifest());
}

#[test]
fn key_file_holds_only_keys_and_comments() {
    let line = key_pairs()[0].pk.to_base64();
    let commented = format!("# first\n\nuntrusted comment: minisign public key\n  {line}  \n");
    assert_eq!(ReleaseKeys::parse(&commented).unwrap().ids().len(), 1);
    assert_eq!(ReleaseKeys::parse("# none\n").unwrap_err(), SignatureError::KeyCount { count: 0 });
    assert_eq!(ReleaseKeys::parse(&format!("{line}\n{}", &line[1..])).unwrap_err(), SignatureError::BadKey { line: 2 });
    let many = format!("{line}\n").repeat(17);
    assert_eq!(ReleaseKeys::parse(&many).unwrap_err(), SignatureError::KeyCount { count: 17 });
}

#[test]
fn release_is_staged_only_on_a_compatible_machine() {
    let context = compatibility::StagingContext {
        now: "2027-01-01T00:00:00Z".parse().unwrap(),
        os_level: 1,
        running: "1.36.3-1".parse().unwrap(),
        lowest_allowed: "1.36.0-0".parse().ok(),
    };
    assert_eq!(compatibility::find_staging_errors(&manifest(), &context), []);
    assert_eq!(
        compatibility::find_staging_errors(
            &manifest(),
            &compatibility::StagingContext { now: manifest().expires, os_level: 2, ..context }
        ),
        []
    );
    let incompatible = compatibility::StagingContext {
        now: manifest().expires.plus_days(1),
        os_level: 3,
        running: "1.35.9-9".parse().unwrap(),
        lowest_allowed: "1.38.0-0".parse().ok(),
    };
    let errors: Vec<String> =
        compatibility::find_staging_errors(&manifest(), &incompatible).iter().map(ToString::to_string).collect();
    insta::assert_snapshot!(errors.join("\n"));
}

#[test]
fn expired_release_boots_but_an_incompatible_one_does_not() {
    let version = |text: &str| text.parse::<ReleaseVersion>().unwrap();
    assert_eq!(compatibility::find_boot_errors(&manifest(), 2, None), []);
    assert_eq!(compatibility::find_boot_errors(&manifest(), 2, Some(version("1.37.2-3"))), []);
    assert_eq!(compatibility::find_boot_errors(&manifest(), 0, None).len(), 1);
    assert!(matches!(
        compatibility::find_boot_errors(&manifest(), 2, Some(version("1.37.2-4")))[..],
        [compatibility::IncompatibleReleaseError::BelowLowestAllowed { lowest_allowed, .. }] if lowest_allowed == version("1.37.2-4")
    ));
}

/// An error that another OS image may not have is not permanent: this image may be too old to read the release.
#[test]
fn only_errors_in_the_release_itself_are_permanent() {
    let is_permanent = |file: &[u8]| open(file).unwrap_err().is_permanent();
    let bytes = manifest().to_bytes().unwrap();
    let unknown_pair = KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::Ed25519).unwrap();
    let unknown_signature =
        minisign::sign(None, &unknown_pair.sk, Cursor::new(&bytes), None, None).unwrap().into_string();
    let later_manifest = br#"{"format": 2}"#;
    let mut later_trailer = build_good_release();
    let format = later_trailer.len() - trailer::TRAILER_LENGTH + 16;
    later_trailer[format] = 2;
    assert!(!is_permanent(&build_file(&bytes, &unknown_signature)), "signed with a key that another image may trust");
    assert!(!is_permanent(&build_file(later_manifest, &sign(0, later_manifest))), "a manifest of a later format");
    assert!(!is_permanent(&later_trailer), "a file of a later format");
    assert!(!ReleaseReadError::Io(std::io::ErrorKind::PermissionDenied.into()).is_permanent(), "an I/O error");
    assert!(is_permanent(&build_file(b"{", &sign(0, b"{"))), "a signed manifest that is not JSON");
    assert!(is_permanent(&build_file(&bytes, &sign(0, b"another"))), "the signature of another manifest");
    assert!(is_permanent(&build_file(&bytes, "no signature")), "no signature");
    assert!(is_permanent(&build_good_release()[1..]), "a manifest that does not fit the file");
    assert!(is_permanent(b"no release"), "another kind of file");
}

proptest! {
    /// A change of any byte after the image and its tree makes the file invalid. (dm-verity and `BlockVerifier`
    /// notice changes in the image and the tree.) The first line of a signature is a comment that minisign does
    /// not sign.
    #[test]
    fn any_changed_byte_is_noticed(offset in 0_usize..2000, change in 1..=u8::MAX) {
        let bytes = manifest().to_bytes().unwrap();
        let signature = sign(0, &bytes);
        let mut file = build_file(&bytes, &signature);
        let start = 3 * crate::release::manifest::BLOCK_SIZE;
        let offset = start + offset % (file.len() - start);
        let comment = start + bytes.len();
        let unsigned = comment..comment + "untrusted comment: test".len();
        prop_assume!(!unsigned.contains(&offset));
        file[offset] ^= change;
        prop_assert!(open(&file).is_err());
    }

    #[test]
    fn no_bytes_make_a_parser_panic(bytes in prop::collection::vec(any::<u8>(), 0..400), file: u64) {
        let _ = Trailer::parse(&bytes, file);
        let _ = ReleaseManifest::parse(&bytes);
        let text = String::from_utf8_lossy(&bytes);
        let _ = ReleaseKeys::parse(&text);
        let _ = keys().verify(&bytes, &text);
        prop_assert!(open(&bytes).is_err());
    }

    /// Extreme numbers neither overflow nor pass the checks.
    #[test]
    fn arbitrary_numbers_in_a_manifest_are_rejected(length: u64, blocks: u64, offset: u64, size: u64) {
        let mut changed = manifest();
        changed.erofs.length = length;
        changed.verity.data_blocks = blocks;
        changed.verity.hash_offset = offset;
        changed.verity.data_block_size = size;
        let parsed = ReleaseManifest::parse(&changed.to_bytes().unwrap());
        prop_assert!(parsed.is_err());
    }

    /// Consistent numbers are rejected too if the file has another size.
    #[test]
    fn consistent_numbers_must_fit_the_file(length in 8193..u64::MAX) {
        let mut changed = manifest();
        changed.erofs.length = length;
        changed.verity.data_blocks = length.div_ceil(4096);
        changed.verity.hash_offset = changed.verity.data_blocks.wrapping_mul(4096);
        let bytes = changed.to_bytes().unwrap();
        let is_rejected = match ReleaseManifest::parse(&bytes) {
            Err(_) => true,
            Ok(manifest) => {
                let extent = Extent { offset: 12288, length: 1000 };
                manifest.check_layout(&Trailer { manifest: extent, signature: extent }).is_err()
            }
        };
        prop_assert!(is_rejected);
    }
}

#[test]
fn keys_and_their_ids_are_taken_as_tools_write_them() {
    use crate::release::signature::KeyId;
    assert_eq!("a1B2C3D4E5F6071".parse::<KeyId>().unwrap().to_string(), "0A1B2C3D4E5F6071");
    assert!(["A1B2C3D4", "+1B2C3D4E5F60718", "0A1B2C3D4E5F60718"].iter().all(|text| text.parse::<KeyId>().is_err()));
    assert_eq!(ReleaseKeys::parse(&format!("\u{feff}{}", sample::key_file())).unwrap().ids(), sample::keys().ids());
}
