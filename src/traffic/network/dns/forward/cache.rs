//! Upstream responses in their wire format, each for its TTL but at most 30 seconds, within a limit of bytes.
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::time::Instant;

use super::Question;

/// The limit of all TTLs, as in the CoreDNS configuration of kubeadm.
const TTL_S_MAX: u32 = 30;
/// The size limit of each of the two generations.
const GENERATION_BYTES_MAX: usize = 2 << 20;
/// An upper estimate of an entry's memory apart from its response: its key, and its share of the table.
const ENTRY_BYTES: usize = 512;

#[derive(Clone)]
pub(super) struct Response {
    wire: Arc<[u8]>,
    received_at: Instant,
    lifetime: Duration,
}

impl Response {
    pub fn new(message: &Message, wire: &[u8]) -> Self {
        // Only an SOA record can tell for how long a denial is valid (RFC 2308, 5).
        let is_denial = message.metadata.response_code == ResponseCode::NXDomain || message.answers.is_empty();
        let has_soa = message.authorities.iter().any(|record| record.record_type() == RecordType::SOA);
        let shortest = message.all_sections().map(ttl).min().filter(|_| has_soa || !is_denial);

        let lifetime = Duration::from_secs(shortest.unwrap_or_default().into());
        Self { wire: wire.into(), received_at: Instant::now(), lifetime }
    }

    /// The response with what remains of its TTLs, so that a client's cache expires with this one.
    pub fn message(&self) -> Option<Message> {
        let mut message = Message::from_vec(&self.wire).ok()?;
        let age = u32::try_from(self.received_at.elapsed().as_secs()).unwrap_or(u32::MAX);
        for record in message.answers.iter_mut().chain(&mut message.authorities).chain(&mut message.additionals) {
            record.ttl = ttl(record).saturating_sub(age);
        }
        Some(message)
    }

    fn is_valid(&self) -> bool {
        self.received_at.elapsed() < self.lifetime
    }
}

/// New entries go into the young generation. When that is full, or older than any TTL, it replaces the old one.
#[derive(Default)]
pub(super) struct Cache {
    young: HashMap<Question, Response>,
    old: HashMap<Question, Response>,
    young_bytes: usize,
    young_since: Option<Instant>,
}

impl Cache {
    pub fn insert(&mut self, question: Question, response: Response) {
        if !response.is_valid() {
            return;
        }

        let bytes = ENTRY_BYTES + response.wire.len();
        let is_aged = self.young_since.is_none_or(|since| since.elapsed().as_secs() >= u64::from(TTL_S_MAX));
        if is_aged || self.young_bytes + bytes > GENERATION_BYTES_MAX {
            let old = std::mem::take(&mut self.young);
            *self = Self { old, young_since: Some(Instant::now()), ..Self::default() };
        }

        self.young_bytes += bytes;
        self.young.insert(question, response);
    }

    pub fn get(&self, question: &Question) -> Option<Response> {
        self.young.get(question).or_else(|| self.old.get(question)).filter(|response| response.is_valid()).cloned()
    }
}

fn ttl(record: &Record) -> u32 {
    match &record.data {
        RData::SOA(soa) => record.ttl.min(soa.minimum).min(TTL_S_MAX),
        _ => record.ttl.min(TTL_S_MAX),
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use hickory_proto::op::OpCode;
    use hickory_proto::rr::Name;
    use hickory_proto::rr::rdata::SOA;

    use super::*;

    fn question(number: usize) -> Question {
        let name = Name::from_ascii(format!("host{number}.test.")).unwrap();
        Question { name, kind: RecordType::A, dnssec_ok: false, checking_disabled: false }
    }

    fn response(answers: Vec<Record>, authorities: Vec<Record>) -> Response {
        let mut message = Message::response(1, OpCode::Query);
        message.answers = answers;
        message.authorities = authorities;
        Response::new(&message, &message.to_vec().unwrap())
    }

    fn address(ttl: u32) -> Record {
        Record::from_rdata(question(0).name, ttl, RData::from(IpAddr::from([192, 0, 2, 1])))
    }

    fn soa(minimum: u32) -> Record {
        let data = SOA::new(Name::root(), Name::root(), 1, 3_600, 3_600, 3_600, minimum);
        Record::from_rdata(Name::root(), 3_600, RData::SOA(data))
    }

    #[tokio::test(start_paused = true)]
    async fn answers_and_denials_expire_with_their_ttl_or_after_30_seconds() {
        let mut cache = Cache::default();
        cache.insert(question(0), response(vec![address(3_600)], vec![]));
        cache.insert(question(1), response(vec![], vec![soa(3_600)]));
        cache.insert(question(2), response(vec![address(5)], vec![]));
        cache.insert(question(3), response(vec![], vec![soa(5)]));
        cache.insert(question(4), response(vec![], vec![]));
        let ttls = || {
            let message = |number| cache.get(&question(number))?.message();
            [0, 1, 2, 3, 4].map(|number| message(number)?.all_sections().map(|record| record.ttl).max())
        };

        assert_eq!(ttls(), [Some(30), Some(30), Some(5), Some(5), None]);
        assert!(cache.get(&question(4)).is_none());
        tokio::time::advance(Duration::from_secs(29)).await;
        assert_eq!(ttls(), [Some(1), Some(1), None, None, None]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(ttls(), [None; 5]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_responses_displace_the_oldest_ones() {
        let large = response(vec![address(30); 2_000], vec![]);
        let mut cache = Cache::default();
        for number in 0..1_000 {
            cache.insert(question(number), large.clone());
        }

        assert!((cache.young.len() + cache.old.len()) * large.wire.len() <= 2 * GENERATION_BYTES_MAX);
        assert!(cache.get(&question(0)).is_none() && cache.get(&question(990)).is_some());
    }
}
