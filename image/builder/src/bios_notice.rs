//! Boot code for the disk's protective MBR. UEFI ignores it; a legacy BIOS runs it, and would hang without a word.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, Result};

/// The disk signature and the partition table follow.
const BOOT_CODE_SIZE: usize = 440;

/// Prints the text that follows it on the screen and on the first serial port, and halts. The BIOS loads it at 0x7c00.
#[rustfmt::skip]
const CODE: [u8; 0x28] = [
    0x31, 0xc0,       //         xor ax, ax
    0x8e, 0xd8,       //         mov ds, ax
    0xfc,             //         cld
    0xbe, 0x28, 0x7c, //         mov si, text
    0x56,             //         push si
    0xac,             // screen: lodsb
    0xb4, 0x0e,       //         mov ah, 0x0e
    0xbb, 0x07, 0x00, //         mov bx, 7
    0xcd, 0x10,       //         int 0x10
    0x80, 0x3c, 0x00, //         cmp byte [si], 0
    0x75, 0xf3,       //         jne screen
    0x5e,             //         pop si
    0xac,             // serial: lodsb
    0xb4, 0x01,       //         mov ah, 1
    0xba, 0x00, 0x00, //         mov dx, 0
    0xcd, 0x14,       //         int 0x14
    0x80, 0x3c, 0x00, //         cmp byte [si], 0
    0x75, 0xf3,       //         jne serial
    0xfb,             //         sti
    0xf4,             // halt:   hlt
    0xeb, 0xfd,       //         jmp halt
];

const TEXT: &str = "\r\nkubeboot needs UEFI, with Secure Boot off. This is a legacy BIOS. Fix:\r\n \
    Proxmox: Hardware > BIOS > OVMF\r\n \
    libvirt: --boot uefi\r\n \
    vSphere: VM Options > Boot Options > EFI\r\n \
    Hyper-V: a generation 2 VM\r\n \
    VirtualBox: System > Enable EFI\r\n \
    XCP-ng: Advanced > Boot firmware\r\n \
    OpenStack: hw_firmware_type=uefi\r\n \
    Others: boot mode UEFI, CSM off\r\n\0";

const _: () = assert!(CODE.len() + TEXT.len() <= BOOT_CODE_SIZE);

/// Writes the code to the start of a raw disk image.
pub(crate) fn write_bios_notice(disk: &Path) -> Result<()> {
    let file = OpenOptions::new().write(true).open(disk);
    file.and_then(|mut file| file.write_all(&assemble_boot_code()))
        .with_context(|| format!("Cannot write the boot code of {}", disk.display()))
}

/// Returns the code with its text.
pub(crate) fn assemble_boot_code() -> Vec<u8> {
    [&CODE, TEXT.as_bytes()].concat()
}
