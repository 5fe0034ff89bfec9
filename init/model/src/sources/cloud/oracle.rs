//! Oracle Cloud Infrastructure: version 2 of the instance metadata service.

use std::net::{IpAddr, Ipv6Addr};

use crate::sources::VolumeLayout;
use crate::sources::cloud::{
    LINK_LOCAL_ADDRESS, MetadataError, MetadataService, PlatformFiles, Provider, decode_value, render_meta_data,
};

pub(super) const PROVIDER: Provider = Provider {
    name: "Oracle Cloud",
    matches: |dmi| dmi.chassis_asset_tag == "OracleCloud.com",
    addresses: &[LINK_LOCAL_ADDRESS, IpAddr::V6(Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe))],
    other_addresses: &[],
    layout: VolumeLayout::NoCloud,
    fetch: fetch_files,
};

fn fetch_files(service: &dyn MetadataService) -> Result<PlatformFiles, MetadataError> {
    let instance = service.get_json("/opc/v2/instance/", &[("Authorization", "Bearer Oracle")])?;
    let keys = instance["metadata"]["ssh_authorized_keys"].as_str().unwrap_or_default();
    Ok(PlatformFiles {
        user_data: decode_value("user_data", instance["metadata"]["user_data"].as_str(), "base64")?,
        meta_data: render_meta_data(instance["hostname"].as_str(), keys.lines()),
        ..PlatformFiles::default()
    })
}
