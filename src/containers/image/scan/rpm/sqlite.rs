//! Reads enough of the SQLite format (<https://www.sqlite.org/fileformat2.html>) for the `Packages` table: a B-tree
//! with rows in its leaves, and chains of overflow pages for long rows.

use super::{Bytes, Cause, Visit, number};

pub(super) const MAGIC: &[u8] = b"SQLite format 3\0";
/// The file header, which precedes the first page's own header.
const FILE_HEADER_BYTES: usize = 100;
/// The page types of a table.
const INTERIOR: u64 = 5;
const LEAF: u64 = 13;
/// Later columns are not needed.
const COLUMNS_MAX: usize = 4;

/// Calls `see` with the header of each package.
pub(super) fn headers(bytes: &mut Bytes<'_>, see: &mut Visit<'_>) -> Result<(), Cause> {
    let file = bytes.read(0, FILE_HEADER_BYTES)?;
    let page = match number(file, 16, 2, true)? {
        1 => 65_536,
        size @ 512..=32_768 if size.is_power_of_two() => size as usize,
        size => return Err(format!("it has pages of {size} bytes").into()),
    };
    let usable = page - usize::from(file[20]);
    if usable < 480 {
        return Err(format!("it uses {usable} bytes of a page").into());
    }
    let mut root = None;
    // The schema: type, name, table, root page, SQL.
    rows(bytes, (page, usable), 1, &mut |row| {
        if let [kind, name, _, at, ..] = columns(row)?[..]
            && (kind, name) == (&b"table"[..], &b"Packages"[..])
        {
            root = Some(number(at, 0, at.len().min(8), true)?);
        }
        Ok(())
    })?;
    let root = root.ok_or("it has no table `Packages`")?;
    // The columns are the row ID and the header.
    rows(bytes, (page, usable), root, &mut |row| match columns(row)?[..] {
        [_, header, ..] => see(header),
        _ => Err("a package has no header".into()),
    })
}

/// Calls `see` with each row of the table whose root page is `root`.
fn rows(bytes: &mut Bytes<'_>, size: (usize, usize), root: u64, see: &mut Visit<'_>) -> Result<(), Cause> {
    let mut ahead = vec![root];
    while let Some(at) = ahead.pop() {
        let page = bytes.page(at.checked_sub(1).ok_or("it has no page 0")?, size.0)?;
        let begin = if at == 1 { FILE_HEADER_BYTES } else { 0 };
        let (kind, cells) = (number(page, begin, 1, true)?, number(page, begin + 3, 2, true)? as usize);
        let first = begin + if kind == INTERIOR { 12 } else { 8 };
        if kind == INTERIOR {
            ahead.push(number(page, begin + 8, 4, true)?);
        } else if kind != LEAF {
            return Err(format!("page {at} is not a table page").into());
        }
        for cell in 0..cells {
            let from = number(page, first + 2 * cell, 2, true)? as usize;
            match kind {
                INTERIOR => ahead.push(number(page, from, 4, true)?),
                _ => see(&content(bytes, size, page, from)?)?,
            }
        }
        if ahead.len() > bytes.all.len() / size.0 {
            return Err("it is truncated or contains a cycle".into());
        }
    }
    Ok(())
}

/// Reads the row whose cell starts at `from`, following overflow pages if needed.
fn content(bytes: &mut Bytes<'_>, (size, usable): (usize, usize), page: &[u8], from: usize) -> Result<Vec<u8>, Cause> {
    let (len, from) = varint(page, from)?;
    let (_, from) = varint(page, from)?;
    let len = usize::try_from(len)?;
    let (most, least) = (usable - 35, (usable - 12) * 32 / 255 - 23);
    let here = if len <= most {
        len
    } else {
        let rest = least + (len - least) % (usable - 4);
        if rest <= most { rest } else { least }
    };
    let mut row = page.get(from..from + here).ok_or("a row is truncated")?.to_vec();
    // In a hostile file, the rows of a page may overlap.
    bytes.left = bytes.left.checked_sub(here).ok_or("its rows are larger than the file")?;
    let mut next = if here < len { number(page, from + here, 4, true)? } else { 0 };
    while row.len() < len {
        let part = bytes.page(next.checked_sub(1).ok_or("a row is truncated")?, size)?;
        let here = (len - row.len()).min(usable - 4);
        row.extend(&part[4..4 + here]);
        next = number(part, 0, 4, true)?;
    }
    Ok(row)
}

/// The bytes of the first columns of a row.
fn columns(row: &[u8]) -> Result<Vec<&[u8]>, Cause> {
    let (size, mut at) = varint(row, 0)?;
    let size = usize::try_from(size)?;
    let mut rest = row.get(size..).ok_or("a row is truncated")?;
    let mut columns = vec![];
    while at < size && columns.len() < COLUMNS_MAX {
        let (kind, next) = varint(row, at)?;
        at = next;
        let len = match kind {
            0 | 8 | 9 => 0,
            1..=4 => kind as usize,
            5 => 6,
            6 | 7 => 8,
            10 | 11 => return Err("a row has a column with an invalid type".into()),
            _ => usize::try_from((kind - 12) / 2)?,
        };
        let (column, after) = rest.split_at_checked(len).ok_or("a row is truncated")?;
        columns.push(column);
        rest = after;
    }
    Ok(columns)
}

/// Reads a varint of up to nine bytes. Returns it with the offset of the next byte.
fn varint(bytes: &[u8], mut at: usize) -> Result<(u64, usize), Cause> {
    let mut sum = 0;
    for n in 0..9 {
        let byte = number(bytes, at, 1, true)?;
        at += 1;
        if n == 8 {
            sum = sum << 8 | byte;
        } else {
            sum = sum << 7 | byte & 0x7f;
            if byte & 0x80 == 0 {
                break;
            }
        }
    }
    Ok((sum, at))
}
