#![no_main]
//! Fuzzes the reader of partition tables. The input is a header and, directly behind it, the list of partitions.

use model::disk::gpt::{parse_header, parse_partitions};

fn calculate_checksum(bytes: &[u8]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    crc.sum()
}

fn read_table(header: &[u8], list: &[u8]) {
    let Ok(header) = parse_header(header) else { return };
    assert!(header.list_length <= 1 << 20);
    if let Ok(partitions) = parse_partitions(&header, list) {
        assert!(partitions.iter().all(|partition| (1..=list.len() / 128).contains(&(partition.number as usize))));
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((header, list)) = data.split_first_chunk::<92>() else { return read_table(data, &[]) };
    read_table(header, list);
    // Whoever writes a hostile table also writes its checksums, which a mutation hardly ever gets right.
    let mut header = *header;
    header[88..].copy_from_slice(&calculate_checksum(list).to_le_bytes());
    header[16..20].fill(0);
    let checksum = calculate_checksum(&header);
    header[16..20].copy_from_slice(&checksum.to_le_bytes());
    read_table(&header, list);
});
