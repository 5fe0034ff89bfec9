#![no_main]
//! Fuzzes what a grant or a backup says about replacements of keys.

use model::key_ring::{KeyRing, KeyStage, WorkerKeys};
use model::kubernetes::encryption;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let cluster_id = "ea8ace02488cd9c473da72fc98a2a168";
    if let Ok(keys) = WorkerKeys::parse(data, cluster_id) {
        assert_eq!(WorkerKeys::parse(&keys.to_json(), cluster_id), Ok(keys));
    }
    let Ok(mut ring) = KeyRing::parse(data) else { return };
    for stage in [KeyStage::Trust, KeyStage::Use, KeyStage::Drop] {
        ring.enter(stage, [7; 32]);
        assert!(ring.render_files().iter().all(|(path, mode, _)| *mode == 0o600 || path.ends_with(".crt")));
    }
    ring.retire(1);
    ring.revise_encryption(&encryption::render_config(&[1; 32]));
    assert!(!ring.is_open() && KeyRing::parse(&ring.to_json()).is_ok());
});
