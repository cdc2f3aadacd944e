//! A copy of what the kernel remembers of clients that are to stay with their endpoints: another program may delete it with the table, and nobody else
//! knows it.
//!
//! Who comes for the first time between the last copy and that moment is sent by its address again, which is where it was unless the service has
//! changed meanwhile.
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::core::clients;
use crate::nft::{Batch, Element, Ip, NftError, Socket, Table};

/// The pause after a copy in times of what it took: it has at most a hundredth of a processor.
const PAUSE_FACTOR: u32 = 99;
/// Less than this the kernel may take for no time at all.
const LEFT_MIN: Duration = Duration::from_millis(100);

/// What the maps of one table had, by their names.
#[derive(Debug)]
struct Copy {
    taken: Instant,
    maps: Vec<(String, Vec<Element>)>,
}

#[derive(Debug, Default)]
pub(super) struct Copies {
    kept: BTreeMap<Ip, Copy>,
    /// Not before this moment is there another one.
    next: Option<Instant>,
}

impl Copies {
    /// Copies what these tables have, unless that was done just now.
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

    /// Gives a new table what the last one of its family had. Clients whose time is over are forgotten.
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
