use std::path::PathBuf;

use crate::etcd::offline_backup::*;
use crate::sys::sample::create_older_machine;

/// Changes a complete `/var`, and returns why no backup is made of it.
fn find_error<T>(change: impl FnOnce(&dyn Fn(&str) -> PathBuf) -> T) -> String {
    let (_folder, root) = create_older_machine();
    std::fs::create_dir_all(root.path(paths::ETCD_DATABASE_FOLDER)).unwrap();
    let mut database = [0; 4096];
    database[16..20].copy_from_slice(&[0xED, 0xDA, 0x0C, 0xED]);
    std::fs::write(root.path(paths::ETCD_DATABASE), database).unwrap();
    write_offline_backup(&root.path("/var"), io::sink()).unwrap();
    let _kept = change(&|path| root.path(path));
    let mut output = Vec::new();
    let error = write_offline_backup(&root.path("/var"), &mut output).unwrap_err();
    assert_eq!(output.len(), 0, "{error}");
    error.to_string()
}

#[test]
fn output_in_the_folder_is_noticed_also_through_a_link() {
    let (_folder, root) = create_older_machine();
    std::os::unix::fs::symlink(root.path("/var/lib"), root.path("/link")).unwrap();
    let outputs = [paths::PINNED_SETTINGS, "/var/new.tar", "/link/new.tar", "/var.tar", "/var/../new.tar"];
    assert_eq!(
        outputs.map(|out| lies_in_folder(&root.path(out), &root.path("/var"))),
        [true, true, true, false, false]
    );
}

#[test]
fn unusable_var_is_rejected_before_anything_is_written() {
    let worker = find_error(|locate| {
        let text = std::fs::read_to_string(locate(paths::PINNED_SETTINGS)).unwrap();
        std::fs::write(locate(paths::PINNED_SETTINGS), text.replace("\"init\"", "\"worker\"")).unwrap();
    });
    let link = find_error(|locate| {
        std::fs::rename(locate(paths::IDENTITY_KEY), locate("/outside")).unwrap();
        std::os::unix::fs::symlink(locate("/outside"), locate(paths::IDENTITY_KEY)).unwrap();
    });
    let running = find_error(|locate| {
        let database = File::open(locate(paths::ETCD_DATABASE)).unwrap();
        database.lock().map(|()| database).unwrap()
    });
    for (error, expected) in [
        (worker, "found that of a worker"),
        (link, "identity.key: expected a regular file in the folder"),
        (running, "etcd still runs on it"),
        (find_error(|locate| std::fs::write(locate(paths::ETCD_DATABASE), [0; 4000]).unwrap()), "found 4000 bytes"),
        (find_error(|locate| std::fs::write(locate(paths::ETCD_DATABASE), [7; 4096]).unwrap()), "found other data"),
        (find_error(|locate| std::fs::write(locate(paths::IDENTITY_KEY), "").unwrap()), "identity.key: expected 1 to"),
        (find_error(|locate| std::fs::remove_file(locate(paths::MESH_KEY)).unwrap()), "mesh.key: No such file"),
    ] {
        assert!(error.contains(expected), "{expected}: {error}");
    }
}
