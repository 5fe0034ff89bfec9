//! Fetches images from web servers that misbehave, and checks the results with other people's programs.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::architecture::Architecture;
use base::release::channel::{ChannelDownload, ChannelIndex};
use base::release::manifest::Digest;
use base::release::sample;
use base::release::timestamp::Timestamp;
use common::sys::files;
use common::sys::sample_server::{Request, serve};
use model::disk_image::{DiskFormat, DiskSize, InstallerFormat};
use sha2::{Digest as _, Sha256};

use crate::image::channel::{FetchError, ImageChannel};
use crate::image::export::{Conversion, ImageExport};
use crate::image::fat::format_volume;

const EXPIRES: u64 = 1000;

/// What the server has, and how it behaves.
#[derive(Default)]
struct Site {
    index: String,
    signature: String,
    image: Vec<u8>,
    /// No byte from this offset on is sent.
    cut_at: Option<usize>,
    is_down: bool,
    /// The first byte of each range that was asked for.
    requests: Vec<usize>,
}

struct TestChannel {
    site: Arc<Mutex<Site>>,
    url: String,
    folder: tempfile::TempDir,
}

fn build_image() -> Vec<u8> {
    (0..20_000_u32).map(|number| (number % 251) as u8).collect()
}

fn answer_request(site: &mut Site, request: &Request) -> Vec<u8> {
    let (status, headers, body) = match (request.path.as_str(), request.range()) {
        _ if site.is_down => return Vec::new(),
        ("/index.json", _) => (200, String::new(), site.index.as_bytes()),
        ("/index.json.minisig", _) => (200, String::new(), site.signature.as_bytes()),
        ("/disk.zst", Some((start, Some(last)))) => {
            site.requests.push(start);
            let end = (last + 1).min(site.cut_at.unwrap_or(usize::MAX)).max(start);
            (206, format!("Content-Range: bytes {start}-{last}/{}\r\n", site.image.len()), &site.image[start..end])
        }
        _ => (404, String::new(), &[][..]),
    };
    [format!("HTTP/1.1 {status} X\r\nConnection: close\r\n{headers}\r\n").as_bytes(), body].concat()
}

impl TestChannel {
    fn start() -> Self {
        let image = build_image();
        let download = ChannelDownload {
            name: "disk.zst".to_owned(),
            format: "zst".to_owned(),
            release: "1.37.2-1".parse().unwrap(),
            os: Some(1),
            platform: Some("vm".to_owned()),
            length: image.len() as u64,
            sha256: Digest(Sha256::digest(&image).into()),
        };
        let index =
            ChannelIndex { downloads: vec![download], ..ChannelIndex::new(Timestamp::from_unix(EXPIRES).unwrap()) };
        let index = serde_json::to_string(&index).unwrap();
        let site = Arc::new(Mutex::new(Site {
            signature: sample::sign(0, index.as_bytes()),
            index,
            image,
            ..Site::default()
        }));
        let served = Arc::clone(&site);
        let address =
            serve(0, move |request, stream| stream.write_all(&answer_request(&mut served.lock().unwrap(), request)));
        let url = format!("http://{address}");
        TestChannel { site, url, folder: tempfile::tempdir().unwrap() }
    }

    fn change(&self, change: impl FnOnce(&mut Site)) {
        change(&mut self.site.lock().unwrap());
    }

    fn fetch(&self, now: u64) -> Result<Vec<u8>, FetchError> {
        let mut channel = ImageChannel::open_with_cache(
            &self.url,
            &sample::keys(),
            (self.folder.path().join("downloads"), self.folder.path()),
            now,
        )?;
        channel.range_timeout = Duration::from_secs(20);
        let (mut file, mut bytes) = (channel.fetch_file(channel.find_image("zst", "vm", None)?)?, Vec::new());
        file.read_to_end(&mut bytes).unwrap();
        Ok(bytes)
    }

    fn list_cache(&self) -> Vec<PathBuf> {
        files::list_directory(&self.folder.path().join("downloads")).unwrap_or_default()
    }
}

#[test]
fn changed_byte_and_shorter_file_are_refused_and_not_kept() {
    let channel = TestChannel::start();
    channel.change(|site| site.image[12_345] ^= 1);
    assert!(matches!(channel.fetch(0), Err(FetchError::Changed { .. })));
    channel.change(|site| site.image.truncate(100));
    assert!(matches!(channel.fetch(0), Err(FetchError::Length { found: 100, .. })));
    assert_eq!(channel.list_cache(), [""; 0].map(PathBuf::from));
}

#[test]
fn cut_download_continues_where_it_ended() {
    let channel = TestChannel::start();
    channel.change(|site| site.cut_at = Some(10_000));
    assert!(matches!(channel.fetch(0), Err(FetchError::Cut { done: 8192, .. })));
    channel.change(|site| (site.cut_at, site.requests) = (None, Vec::new()));
    assert_eq!(channel.fetch(0).unwrap(), build_image());
    assert_eq!((channel.site.lock().unwrap().requests.clone(), channel.list_cache().len()), (vec![0, 8192], 1));
}

#[test]
fn cache_serves_without_the_server_until_the_index_expires() {
    let channel = TestChannel::start();
    channel.fetch(0).unwrap();
    fs::write(&channel.list_cache()[0], "damaged").unwrap();
    assert_eq!(channel.fetch(0).unwrap(), build_image());
    channel.change(|site| site.is_down = true);
    assert_eq!(channel.fetch(EXPIRES).unwrap(), build_image());
    assert!(matches!(channel.fetch(EXPIRES + 1), Err(FetchError::Unreachable { .. })));
}

#[test]
fn key_that_an_index_has_revoked_stays_refused_without_the_cache() {
    let channel = TestChannel::start();
    let (first, signature) = channel.site.lock().map(|site| (site.index.clone(), site.signature.clone())).unwrap();
    let mut index: ChannelIndex = serde_json::from_str(&first).unwrap();
    index.revoked_keys.insert(sample::keys().verify(first.as_bytes(), &signature).unwrap());
    channel.change(|site| {
        site.index = serde_json::to_string(&index).unwrap();
        site.signature = sample::sign(1, site.index.as_bytes());
    });
    assert_eq!(channel.fetch(0).unwrap(), build_image());
    for folder in ["channels", "downloads"] {
        fs::remove_dir_all(channel.folder.path().join(folder)).unwrap();
    }
    channel.change(|site| (site.index, site.signature) = (first, signature));
    assert!(matches!(channel.fetch(0), Err(FetchError::Revoked { .. })));
}

#[test]
fn expired_edited_or_foreign_index_is_refused() {
    let channel = TestChannel::start();
    assert!(matches!(channel.fetch(EXPIRES + 1), Err(FetchError::Expired { .. })));
    channel.change(|site| site.index.push(' '));
    assert!(matches!(channel.fetch(0), Err(FetchError::IndexChanged { .. })));
    let stranger = minisign::KeyPair::generate_unencrypted_keypair(minisign::KeyAlgorithm::Ed25519).unwrap().sk;
    channel.change(|site| {
        site.signature = minisign::sign(None, &stranger, site.index.as_bytes(), None, None).unwrap().into_string()
    });
    assert!(matches!(channel.fetch(0), Err(FetchError::Untrusted { .. })));
}

fn run_shell(folder: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-euc", script]).current_dir(folder).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn export(folder: &Path, source: &str, conversion: Conversion, settings: Option<&str>) -> Result<PathBuf, String> {
    let (target, credential) = (folder.join("out"), settings.map(|text| text.as_bytes().to_vec().into()));
    let export = ImageExport::begin(&target, conversion).unwrap();
    export
        .finish(&File::open(folder.join(source)).unwrap(), credential.as_ref(), None)
        .map(|()| target)
        .map_err(|it| it.to_string())
}

#[test]
#[ignore = "needs dosfstools, fdisk, mtools and zstd"]
fn settings_land_on_an_esp_that_other_programs_accept() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    run_shell(
        folder,
        "truncate -s 42M disk; echo 'start=2048, size=81920, type=uefi' | sfdisk --quiet --label gpt disk
         mkfs.vfat -F 32 -s 1 --offset 2048 disk 40960; mmd -i disk@@1M ::loader; zstd --quiet --long disk",
    );
    let conversion = Conversion::Disk(DiskFormat::Raw, Some(DiskSize::MIN));
    let disk = fs::metadata(export(folder, "disk.zst", conversion, Some("role: init")).unwrap()).unwrap();
    assert_eq!((disk.len(), disk.mode() & 0o777), (7 << 30, 0o600));
    assert!(disk.blocks() < 20_000, "the disk is not sparse");
    let script = "mtype -i out@@1M ::loader/credentials/kubeboot.config.cred
                  dd if=out of=esp bs=1M skip=1 count=40 status=none; fsck.vfat -n esp >&2";
    assert_eq!(run_shell(folder, script), "role: init");
}

#[test]
#[ignore = "needs dosfstools, fdisk and mtools"]
fn disk_of_another_architecture_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    fs::write(folder.join("kernel"), [&[0; 0x3c][..], b"\x40\0\0\0PE\0\0\x64\xaa"].concat()).unwrap();
    run_shell(
        folder,
        "truncate -s 42M disk; echo 'start=2048, size=81920, type=uefi' | sfdisk --quiet --label gpt disk
         mkfs.vfat -F 32 -s 1 --offset 2048 disk 40960; mmd -i disk@@1M ::EFI ::EFI/Linux
         mcopy -i disk@@1M kernel ::EFI/Linux/kubeboot_1.efi",
    );
    let export = |expected| {
        let export = ImageExport::begin(&folder.join("out"), Conversion::Disk(DiskFormat::Raw, None)).unwrap();
        export
            .finish(
                &File::open(folder.join("disk")).unwrap(),
                None,
                Some(crate::image::export::DiskOfUser { architecture: Some(expected) }),
            )
            .map_err(|it| it.to_string())
    };
    assert!(export(Architecture::Amd64).unwrap_err().contains("the image is for arm64"));
    assert!(!folder.join("out").exists());
    export(Architecture::Arm64).unwrap();
    run_shell(folder, "cmp disk out");
}

#[test]
fn failed_export_leaves_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let whole = zstd::encode_all(&build_image()[..], 1).unwrap();
    fs::write(folder.path().join("cut"), &whole[..whole.len() - 1]).unwrap();
    fs::write(folder.path().join("whole"), whole).unwrap();
    let conversion = Conversion::Disk(DiskFormat::Zst, None);
    assert!(export(folder.path(), "cut", conversion, None).is_err());
    assert!(export(folder.path(), "whole", conversion, Some("role: init")).unwrap_err().contains("no ESP"));
    assert_eq!(files::list_file_names(folder.path()), ["cut", "whole"]);
}

#[test]
fn boot_script_of_the_user_stays_unless_settings_are_given() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let script = "printf '#!ipxe\\nset settings\\nchain installer.efi\\n' >autoexec.ipxe; echo new >installer.efi
                  tar -cf netboot autoexec.ipxe installer.efi; mkdir out; echo mine >out/autoexec.ipxe";
    run_shell(folder, script);
    let conversion = Conversion::Installer(InstallerFormat::Netboot);
    export(folder, "netboot", conversion, None).unwrap();
    assert_eq!(run_shell(folder, "cat out/*"), "mine\nnew\n");
    export(folder, "netboot", conversion, Some("role: init")).unwrap();
    assert!(run_shell(folder, "cat out/*").contains("kubeboot.config:cm9sZTogaW5pdA=="));
}

#[test]
#[ignore = "needs dosfstools, mtools and util-linux"]
fn volume_has_its_label_and_long_names() {
    let folder = tempfile::tempdir().unwrap();
    let volume = File::options().read(true).write(true).create_new(true).open(folder.path().join("volume")).unwrap();
    format_volume(&volume, "CIDATA", 1, [("network-config".to_owned(), &b"a"[..])]).unwrap();
    let script = "fsck.vfat -n volume >&2; blkid -p -s LABEL -o value volume; mtype -i volume ::network-config";
    assert_eq!(run_shell(folder.path(), script), "CIDATA\na");
}

#[test]
fn answer_that_is_no_signature_is_named() {
    let channel = TestChannel::start();
    let legacy = channel.site.lock().unwrap().signature.replacen("\nRU", "\nRW", 1);
    for (signature, named) in
        [("\n<!DOCTYPE html>", "an HTML page"), ("Not found", "minisign's format"), (&legacy, "legacy")]
    {
        channel.change(|site| site.signature = signature.to_owned());
        let error = channel.fetch(0).unwrap_err().to_string();
        assert!(error.contains(named), "{error}");
    }
}

#[test]
fn only_a_raw_or_zst_disk_is_a_source() {
    let check = |bytes: &[u8]| {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).and_then(|()| std::io::Seek::rewind(&mut file)).unwrap();
        crate::image::disk::check_disk_file(&file).map_err(|error| error.to_string())
    };
    let (disk, compress) = ([&[0; 512][..], b"EFI PART"].concat(), |bytes: &[u8]| zstd::encode_all(bytes, 1).unwrap());
    assert_eq!([check(&disk), check(&compress(&disk))], [Ok(()), Ok(())]);
    let (mut cut, target) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
    cut.write_all(&[&disk[..], &[0; 40], &4096_u64.to_le_bytes()].concat()).unwrap();
    assert!(crate::image::disk::unpack_disk(&cut, &target, None).unwrap_err().to_string().contains("ends after 568"));
    let iso = [&disk[..], &vec![0; 32768 - disk.len()], b"\x01CD001", &[0; 100]].concat();
    for (bytes, named) in [
        (&b"\xfd7zXZ\0"[..], "xz"),
        (b"\x1f\x8b", "gzip"),
        (&compress(b"QFI\xfb"), "qcow2"),
        (b"<html>404</html>", "partition table"),
        (b"", "partition table"),
        (&iso, "ISO"),
    ] {
        assert!(check(bytes).unwrap_err().contains(named), "{named}");
    }
}
