//! Google Compute Engine.

use std::net::{IpAddr, Ipv6Addr};

use crate::sources::VolumeLayout;
use crate::sources::cloud::{
    LINK_LOCAL_ADDRESS, MetadataError, MetadataService, PlatformFiles, Provider, decode_value, render_meta_data,
};

pub(super) const PROVIDER: Provider = Provider {
    name: "Google Cloud",
    matches: |dmi| dmi.product_name == "Google Compute Engine" || dmi.product_serial.starts_with("GoogleCloud-"),
    addresses: &[LINK_LOCAL_ADDRESS, IpAddr::V6(Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254))],
    other_addresses: &[],
    layout: VolumeLayout::NoCloud,
    fetch: fetch_files,
};

fn fetch_files(service: &dyn MetadataService) -> Result<PlatformFiles, MetadataError> {
    let headers = &[("Metadata-Flavor", "Google")];
    let name = service.get("/computeMetadata/v1/instance/hostname", headers)?;
    let attributes = service.get_json("/computeMetadata/v1/instance/attributes/?recursive=true", headers)?;
    let encoding = attributes["user-data-encoding"].as_str().unwrap_or_default();
    // An admin stays one. So neither the keys of the whole project count, nor keys that expire.
    let lines = attributes["ssh-keys"].as_str().unwrap_or_default().lines();
    let keys = lines.filter(|line| !line.contains("\"expireOn\"")).filter_map(|line| Some(line.split_once(':')?.1));
    Ok(PlatformFiles {
        user_data: decode_value("the attribute user-data", attributes["user-data"].as_str(), encoding)?,
        meta_data: render_meta_data(str::from_utf8(&name).ok(), keys),
        ..PlatformFiles::default()
    })
}
