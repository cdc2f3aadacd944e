//! A backup of the kernel's session affinity maps, which are lost if another program deletes the table.
//!
//! A client that first connected after the last backup is assigned again.
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::core::clients;
use crate::nft::{Batch, Element, Ip, NftError, Socket, Table};

/// The pause after a backup as a multiple of its duration, which limits backups to 1% of a CPU.
const PAUSE_FACTOR: u32 = 99;
/// The kernel may round a shorter timeout to zero.
const LEFT_MIN: Duration = Duration::from_millis(100);

/// The content of one table's maps, by name.
#[derive(Debug)]
struct Copy {
    taken: Instant,
    maps: Vec<(String, Vec<Element>)>,
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    kept: BTreeMap<Ip, Copy>,
    /// The earliest time of the next backup.
    next: Option<Instant>,
}

impl Copies {
    /// Backs up these tables, unless that was done recently.
    pub fn take(&mut self, socket: &mut Socket, tables: impl Iterator<Item = (Ip, Table)>) -> Result<(), NftError> {
        let began = Instant::now();
        if self.next.is_some_and(|next| began < next) {
            return Ok(());
        }
        for (ip, table) in tables {
            let mut maps = Vec::new();
            for map in clients(ip) {
                let elements = socket.remembered(&table, &map.name)?;
                maps.push((map.name, elements));
            }
            self.kept.insert(ip, Copy { taken: began, maps });
        }
        self.next = Some(Instant::now() + began.elapsed() * PAUSE_FACTOR);
        Ok(())
    }

    /// Restores the backup of the same IP version into a new table, without expired clients.
    pub fn restore(&self, batch: &mut Batch, ip: Ip, table: &Table) {
        let Some(Copy { taken, maps }) = self.kept.get(&ip) else { return };
        let since = taken.elapsed();
        for (map, elements) in maps {
            let left = elements.iter().filter_map(|element| {
                let left = element.timeout?.checked_sub(since).filter(|left| *left >= LEFT_MIN)?;
                Some(element.clone().lasts(left))
            });
            batch.add_elements(table, map, &left.collect::<Vec<_>>());
        }
    }
}
