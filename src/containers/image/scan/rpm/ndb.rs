//! Reads RPM's own format, `ndb` (`rpmpkg.c`): pages of slots, each of which points to a package header. Little-endian.

use super::{Bytes, Cause, Visit, number};

pub(super) const MAGIC: &[u8] = b"RpmP";
const PAGE_BYTES: usize = 4096;
const SLOT_BYTES: usize = 16;
/// The file header occupies the first two slots.
const FILE_HEADER_BYTES: usize = 32;
/// The unit of offsets.
const BLOCK_BYTES: u64 = 16;

/// Calls `see` with the header of each package.
pub(super) fn headers(bytes: &mut Bytes<'_>, see: &mut Visit<'_>) -> Result<(), Cause> {
    let file = bytes.read(0, FILE_HEADER_BYTES)?;
    let (version, pages) = (number(file, 4, 4, false)?, number(file, 12, 4, false)?);
    if version != 0 {
        return Err(format!("ndb version {version} is not supported").into());
    }
    for page in 0..pages {
        let slots = bytes.page(page, PAGE_BYTES)?;
        let slots = if page == 0 { &slots[FILE_HEADER_BYTES..] } else { slots };
        for slot in slots.as_chunks::<SLOT_BYTES>().0 {
            if !slot.starts_with(b"Slot") {
                return Err("a slot is invalid".into());
            }
            let package = number(slot, 4, 4, false)?;
            if package == 0 {
                continue;
            }
            let at = usize::try_from(number(slot, 8, 4, false)? * BLOCK_BYTES)?;
            let blob = bytes.read(at, SLOT_BYTES)?;
            if !blob.starts_with(b"BlbS") || number(blob, 4, 4, false)? != package {
                return Err(format!("package {package} is not at its recorded offset").into());
            }
            let size = usize::try_from(number(blob, 12, 4, false)?)?;
            see(bytes.read(at + SLOT_BYTES, size)?)?;
        }
    }
    Ok(())
}
