use proptest::prelude::*;

use crate::disk::volumes::Signatures;
use crate::install::boot_options::{find_boot_option, has_next_option};
use crate::install::*;

const GB: u64 = 1_000_000_000;

fn make_disk(name: &str, bytes: u64, contents: DiskContents) -> InstallDisk {
    InstallDisk {
        path: format!("/dev/{name}"),
        links: vec![format!("/dev/disk/by-path/pci-0000:00:17.0-ata-{name}")],
        bytes,
        model: "Samsung SSD 870".into(),
        serial: format!("S-{name}"),
        contents,
        ..InstallDisk::default()
    }
}

fn installed(tags: &str) -> DiskContents {
    DiskContents::Installed { tags: tags.split_whitespace().map(str::to_owned).collect() }
}

fn foreign() -> DiskContents {
    DiskContents::Foreign("xfs".into())
}

/// Describes the action for disks `a`, `b` and so on, of 480 GB.
fn choose(contents: &[DiskContents], parameters: &str) -> String {
    let disks: Vec<_> =
        contents.iter().zip(["a", "b", "c"]).map(|(it, name)| make_disk(name, 480 * GB, it.clone())).collect();
    let line: String =
        parameters.split_whitespace().map(|parameter| format!("kubeboot.install.{parameter} ")).collect();
    let sources = configuration::sources::RawSources { command_line: line.into_bytes().into(), ..Default::default() };
    let settings = configuration::sources::check_sources(&sources).unwrap().settings.install;
    match choose_action(&disks, &settings) {
        Ok(InstallerAction::Ask) => "ask".into(),
        Ok(InstallerAction::Start(disk)) => format!("start {}", disk.path),
        Ok(InstallerAction::Install(InstallTarget { disk, keeps_var })) => {
            format!("{} {}", if keeps_var { "keep" } else { "erase" }, disk.path)
        }
        Err(error) => error.to_report().reasons.concat(),
    }
}

#[test]
fn disk_with_data_is_erased_only_on_request() {
    let disks = [DiskContents::Empty, foreign(), DiskContents::Reserved("an installer")];
    assert_eq!(choose(&disks, ""), "ask");
    assert_eq!(choose(&disks, "disk=serial:s-a"), "erase /dev/a");
    assert_eq!(choose(&disks, "disk=/dev/b"), "/dev/b has data: xfs");
    assert_eq!(choose(&disks, "disk=/dev/b erase=true"), "erase /dev/b");
    assert_eq!(choose(&disks, "disk=auto erase=true"), "install.disk \"auto\" fits /dev/a and /dev/b");
    assert_eq!(choose(&disks, "disk=/dev/c erase=true"), "/dev/c can't be used: it is an installer");
    assert_eq!(choose(&disks, "disk=/dev/d"), "no usable disk fits install.disk \"/dev/d\"");
    assert_eq!(choose(&disks[1..], "disk=auto erase=yes"), "erase /dev/a");
}

#[test]
fn disk_that_cannot_be_read_is_never_erased_by_a_setting() {
    let unreadable = || DiskContents::Unreadable("Input/output error".into());
    let all = "disk=/dev/a erase=true reinstall=1 keep-var=false";
    assert!(choose(&[unreadable()], all).starts_with("/dev/a can't be read"));
    assert!(choose(&[foreign(), unreadable()], all).contains("no setting erases"));
    assert_eq!(choose(&[unreadable(), installed("1")], all), "start /dev/b");
}

#[test]
fn disk_is_asked_for_what_udev_has_missed() {
    let judge = |listed: &DiskContents, exit, output, partitions| {
        let contents = judge_probe(listed, Signatures { exit: Some(exit), output, errors: "", start: &[] }, partitions);
        choose(&[contents], "disk=auto erase=true")
    };
    let empty = DiskContents::Empty;
    assert_eq!(judge(&empty, 2, "", ""), "erase /dev/a");
    assert_eq!(judge(&empty, 8, "", ""), "erase /dev/a");
    assert_eq!(judge(&foreign(), 0, "PTTYPE=gpt\n", "1 2048 4095 2048 1M home\n"), "erase /dev/a");
    assert!(judge(&empty, 4, "", "").contains("can't be read"));
    assert!(judge(&empty, 0, "LABEL=kubeboot-volumes\nTYPE=ext4\n", "").contains("a node's volumes"));
    assert!(judge(&foreign(), 0, "PTTYPE=gpt\n", "6 2048 4095 2048 1M kubeboot-var\n").contains("a node's /var"));
    let table = Signatures {
        exit: Some(0),
        output: "PTTYPE=dos
",
        errors: "",
        start: &[],
    };
    assert_eq!(judge_probe(&empty, table, ""), empty);
    assert_ne!(
        judge_probe(
            &empty,
            table,
            "1 2048 4095 2048 1M
"
        ),
        empty
    );
}

#[test]
fn damaged_superblock_and_a_tagged_volume_group_are_data() {
    let judge = |output, start: &[u8], parameters| {
        let found = Signatures { exit: Some(0), output, errors: "", start };
        choose(&[judge_probe(&DiskContents::Empty, found, "")], parameters)
    };
    let mut start = [0; 4096];
    start[1080..1082].copy_from_slice(&[0x53, 0xef]);
    assert_eq!(judge("", &start, "disk=auto"), "/dev/a has data: a damaged ext4");
    start[1144..1160].copy_from_slice(b"kubeboot-volumes");
    assert!(judge("", &start, "disk=auto erase=true").contains("a node's volumes"));
    let judge_group = |text: &str| {
        judge(
            "TYPE=LVM2_member
",
            text.as_bytes(),
            "disk=auto erase=true",
        )
    };
    assert!(
        judge_group(
            "data {
tags = [\"kubeboot\"]"
        )
        .contains("a node's volumes")
    );
    assert_eq!(
        judge_group(
            "pve {
flags = []"
        ),
        "erase /dev/a"
    );
}

#[test]
fn empty_disk_beside_a_node_is_written_only_if_it_is_named_for_good() {
    for other in [installed("1"), DiskContents::Unreadable("Input/output error".into())] {
        let disks = [DiskContents::Empty, other];
        assert!(choose(&disks, "disk=/dev/a reinstall=2").contains("another disk has kubeboot"));
        assert_eq!(choose(&disks, "disk=serial:s-a reinstall=2"), "erase /dev/a");
    }
}

#[test]
fn installed_system_is_started_and_never_installed_anew() {
    for parameters in ["", "disk=/dev/b erase=true keep-var=false", "disk=/dev/a erase=true", "disk=auto reinstall=1"] {
        assert_eq!(choose(&[foreign(), installed("1")], parameters), "start /dev/b", "{parameters}");
    }
    let two = [installed(""), installed("1")];
    assert_eq!(choose(&two, "disk=auto"), "kubeboot is installed on /dev/a and /dev/b");
    assert_eq!(choose(&two, "disk=/dev/a"), "start /dev/a");
    assert_eq!(choose(&two, "disk=/dev/a reinstall=1"), "start /dev/b");
}

#[test]
fn var_is_kept_unless_a_reinstallation_says_otherwise() {
    assert_eq!(choose(&[installed("1")], "disk=auto erase=true reinstall=2"), "keep /dev/a");
    assert_eq!(choose(&[installed("1")], "disk=auto reinstall=2 keep-var=false"), "erase /dev/a");
    assert_eq!(choose(&[DiskContents::Unfinished], "disk=auto erase=true reinstall=2 keep-var=false"), "keep /dev/a");
}

#[test]
fn earlier_value_installs_no_second_time() {
    let disk = make_disk("a", GB, installed("1"));
    let settings = InstallSettings { reinstall: Some("2".into()), ..InstallSettings::default() };
    assert_eq!([list_tags(&disk, &settings), list_tags(&disk, &InstallSettings::default())], [&["2", "1"][..], &["1"]]);
    assert_eq!(choose(&[installed("2 1")], "disk=auto reinstall=1 keep-var=false"), "start /dev/a");
}

#[test]
fn no_setting_erases_the_other_disks_of_a_node() {
    let volumes = DiskContents::Foreign(NODE_DATA.into());
    for disks in [&[volumes][..], &[foreign(), installed("1")], &[foreign(), DiskContents::Unfinished]] {
        assert!(choose(disks, "disk=/dev/a erase=true reinstall=2").contains("which no setting erases"), "{disks:?}");
    }
}

#[test]
fn only_exact_names_of_cards_are_left_unchecked() {
    let line = b"kubeboot.role=init ifname=a:02:00:00:00:00:01 bond=bond0:a,eth0,en* vlan=vlan10:bond0 ip=dhcp";
    let sources = configuration::sources::RawSources { command_line: line.to_vec().into(), ..Default::default() };
    let settings = configuration::sources::check_sources(&sources).unwrap().settings;
    assert_eq!(crate::facts::network_config::list_card_names(&settings.os.network), ["eth0"]);
}

#[test]
fn small_disk_is_passed_over_or_named() {
    let disks = [make_disk("a", 4 * GB, DiskContents::Empty), make_disk("b", 8 * GB, DiskContents::Empty)];
    assert_eq!(select_disk(&disks, "auto"), Ok(&disks[1]));
    let reason = select_disk(&disks, "/dev/a").unwrap_err().to_report().reasons.concat();
    assert_eq!(reason, "/dev/a can't be used: it has 3814 MiB, and a node needs 6722 MiB");
}

#[test]
fn rules_choose_by_path_serial_model_and_size() {
    let disk = make_disk("sda", 480_103_981_056, DiskContents::Empty);
    let fits = |rule: &str| rule.parse::<DiskRule>().map(|rule| disk.fits(&rule));
    for rule in [
        "/dev/disk/by-path/pci-0000:00:17.0-ata-sda",
        "serial=S-SDA",
        "model:samsung_ssd*, size:480G",
        "size<=480GB",
        "size:>=480 GB",
        "size:<0.5T",
        "size:447GiB",
        "size:400G-500G",
    ] {
        assert_eq!(fits(rule), Ok(true), "{rule}");
    }
    for rule in ["/dev/sd", "serial:S-sd", "model:Samsung", "size:>480G", "size:<480G", "size:500G", "auto,size:1T"] {
        assert_eq!(fits(rule), Ok(false), "{rule}");
    }
    for rule in ["", "sda", "size:480", "size:-1G", "size:2T-1T", "serial:", "wwn:1", "auto,", "model:*a*a*a*a*"] {
        assert_eq!(fits(rule), Err(()), "{rule}");
    }
}

#[test]
fn contents_follow_from_signatures_and_labels() {
    let disk = |path: &str, rest: &str| format!(r#"{{"path": "/dev/{path}", "type": "disk", "size": 9, {rest}}}"#);
    let child = |rest: &str| format!(r#""children": [{{"path": "/dev/p1", "type": "part", "partn": 1, {rest}}}]"#);
    let devices = [
        disk("sda", r#""model": "QEMU  ", "fstype": null"#),
        disk("sdb", r#""fstype": "ceph_bluestore""#),
        disk("sdc", &child(r#""partlabel": "esp""#)),
        disk("sdd", &child(r#""partlabel": "kubeboot-var", "fstype": "crypto_LUKS""#)),
        disk("sde", &child(r#""label": "KUBEBOOT_OS_0123ABCD""#)),
        disk("sdf", r#""label": "CIDATA", "fstype": "vfat""#),
        disk("sdg", r#""label": "kubeboot-volumes", "fstype": "ext4""#),
        disk("sdh", r#""label": "kubeboot:volumes", "fstype": "linux_raid_member""#),
        disk("mmcblk0boot0", r#""ro": true"#),
        r#"{"path": "/dev/sr0", "type": "rom", "size": 9}"#.to_owned(),
    ];
    let disks = parse_block_devices(&format!(r#"{{"blockdevices": [{}]}}"#, devices.join(","))).unwrap();
    let table = render_disk_table(&disks);
    let contents: Vec<&str> = table.lines().filter_map(|line| line.split_once('(')?.1.strip_suffix(')')).collect();
    let expected = [
        "empty",
        "ceph_bluestore",
        "1 partition",
        "kubeboot, without a boot loader",
        "an installer",
        "a user-data volume",
        NODE_DATA,
        NODE_DATA,
    ];
    assert_eq!(contents, expected);
}

#[test]
fn boot_option_is_found_by_its_partition() {
    let listing = "BootCurrent: 0001\nBootOrder: 0001,000A\n\
        Boot0002  kubeboot\tHD(1,GPT,ab-12,0x800,0x100000)/File(\\EFI\\systemd\\systemd-bootx64.efi)\n\
        Boot000A* kubeboot\tHD(1,GPT,ab-12,0x800,0x100000)/File(\\EFI\\systemd\\systemd-bootx64.efi)\n";
    assert_eq!(["AB-12", "cd-34", ""].map(|uuid| find_boot_option(listing, uuid)), [Some("000A"), None, None]);
    assert!(!has_next_option(listing) && has_next_option(&format!("BootNext: 000A\n{listing}")));
}

proptest! {
    #[test]
    fn no_rule_panics(rule in "(size|model|serial|/dev/)[:=<>*0-9.GT, é-]{0,12}") {
        let _ = rule.parse::<DiskRule>().map(|rule| make_disk("a", GB, DiskContents::Empty).fits(&rule));
    }
}
