//! Reads a Berkeley DB hash database (`db_page.h`). Pages hold alternating keys and values, and a long value is stored
//! in a chain of overflow pages. The byte order is that of the machine that wrote the file.

use super::{Bytes, Cause, Visit, number};

/// The magic number at offset 12, which also reveals the byte order.
const MAGIC: u32 = 0x0006_1561;
const MAGIC_AT: usize = 12;
const PAGE_HEADER_BYTES: usize = 26;
/// The relevant page types.
const HASH_UNSORTED: u64 = 2;
const OVERFLOW: u64 = 7;
const HASH: u64 = 13;
/// The item types.
const INLINE: u64 = 1;
const OFF_PAGE: u64 = 3;

pub(super) fn is(database: &[u8]) -> bool {
    let magic = database.get(MAGIC_AT..MAGIC_AT + 4);
    magic.is_some_and(|magic| magic == MAGIC.to_le_bytes() || magic == MAGIC.to_be_bytes())
}

/// Calls `see` with the header of each package.
pub(super) fn headers(bytes: &mut Bytes<'_>, see: &mut Visit<'_>) -> Result<(), Cause> {
    let file = bytes.read(0, 72)?;
    let big = file[MAGIC_AT..].starts_with(&MAGIC.to_be_bytes());
    let (size, last) = (number(file, 20, 4, big)?, number(file, 32, 4, big)?);
    if !(512..=65_536).contains(&size) || !size.is_power_of_two() || file[24] != 0 {
        return Err(format!("it has pages of {size} bytes, or is encrypted").into());
    }
    let size = size as usize;
    for at in 1..=last {
        let page = bytes.page(at, size)?;
        if !matches!(number(page, 25, 1, big)?, HASH | HASH_UNSORTED) {
            continue;
        }
        let items = number(page, 20, 2, big)? as usize;
        let place = |item: usize| Ok::<_, Cause>(number(page, PAGE_HEADER_BYTES + 2 * item, 2, big)? as usize);
        for key in (0..items).step_by(2) {
            let (from, value) = (place(key)?, place(key + 1)?);
            // Items are stored from the end of the page backwards.
            let key = page.get(from..if key == 0 { size } else { place(key - 1)? }).ok_or("a key is truncated")?;
            if key.iter().skip(1).all(|byte| *byte == 0) {
                continue; // not a package, but the highest package number used so far
            }
            match number(page, value, 1, big)? {
                INLINE => {
                    let header = page.get(value + 1..from).ok_or("a package is truncated")?;
                    bytes.left = bytes.left.checked_sub(header.len()).ok_or("its items are larger than the file")?;
                    see(header)?;
                }
                OFF_PAGE => {
                    let (first, len) = (number(page, value + 4, 4, big)?, number(page, value + 8, 4, big)?);
                    see(&chain(bytes, size, first, len, big)?)?;
                }
                kind => return Err(format!("a package has the unexpected item type {kind}").into()),
            }
        }
    }
    Ok(())
}

fn chain(bytes: &mut Bytes<'_>, size: usize, first: u64, len: u64, big: bool) -> Result<Vec<u8>, Cause> {
    let (mut next, mut all) = (first, vec![]);
    while next != 0 {
        let page = bytes.page(next, size)?;
        if number(page, 25, 1, big)? != OVERFLOW {
            return Err(format!("page {next} is not an overflow page").into());
        }
        let used = number(page, 22, 2, big)? as usize;
        all.extend(page[PAGE_HEADER_BYTES..].get(..used).ok_or("a package is truncated")?);
        next = number(page, 16, 4, big)?;
    }
    if all.len() as u64 == len { Ok(all) } else { Err("a package is truncated".into()) }
}
