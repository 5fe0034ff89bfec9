#![no_main]
//! Fuzzes settings in TOML, built into the image given as a credential, or as the cluster's. A credential may also be
//! YAML.

use kubeboot_fuzz::{check_sources, to_secret_bytes};
use model::settings::Settings;
use model::settings::revision::Revision;
use model::sources::RawSources;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    check_sources(&RawSources { baked: Some(to_secret_bytes(data)), ..RawSources::default() });
    check_sources(&RawSources {
        credentials: vec![("kubeboot.config".to_owned(), to_secret_bytes(data))],
        ..RawSources::default()
    });
    if let Ok(revision) = Revision::parse(&String::from_utf8_lossy(data)) {
        let own = Settings::default();
        assert!(revision.build_first_overlay("a", &own).apply_to(&own).is_ok());
    }
});
