//! Pod bandwidth limits: a token bucket filter (`tbf`) on the sending end of the veth pair, so that excess packets are
//! queued rather than dropped.
use rtnetlink::packet_core::DefaultNla;
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};

/// The burst size, as milliseconds of the rate.
const BURST_MS: u64 = 50;
/// A burst must hold at least one packet before segmentation offload (64 KiB).
const BURST_BYTES_MIN: u64 = 64 * 1024;
/// The queue size, as milliseconds of the rate. Drops beyond it make senders slow down.
const QUEUE_MS: u64 = 100;

// The numbers of the attributes, from the kernel's `linux/pkt_sched.h`.
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
/// Count lengths as on Ethernet. Otherwise the kernel requires a rate table.
const TC_LINKLAYER_ETHERNET: u8 = 1;

/// A token bucket that limits the traffic leaving a link.
pub(super) fn token_bucket(link: u32, bits_per_second: u64) -> TcMessage {
    let rate = (bits_per_second / 8).max(1);
    let burst = (rate * BURST_MS / 1000).max(BURST_BYTES_MIN);
    let queue = burst + rate * QUEUE_MS / 1000;
    let narrow = |bytes: u64| u32::try_from(bytes).unwrap_or(u32::MAX).to_ne_bytes();

    // struct tc_tbf_qopt: the rate, the peak rate, limit, buffer and mtu.
    let mut options = vec![0_u8; 36];
    options[1] = TC_LINKLAYER_ETHERNET;
    options[8..12].copy_from_slice(&narrow(rate));
    options[24..28].copy_from_slice(&narrow(queue));
    let mut all = vec![
        TcOption::Other(DefaultNla::new(TCA_TBF_PARMS, options)),
        TcOption::Other(DefaultNla::new(TCA_TBF_BURST, narrow(burst).to_vec())),
    ];
    if rate > u64::from(u32::MAX) {
        all.push(TcOption::Other(DefaultNla::new(TCA_TBF_RATE64, rate.to_ne_bytes().to_vec())));
    }

    // Interface indexes are positive, but this message has a signed field.
    let mut message = TcMessage::with_index(link.cast_signed());
    message.header.parent = TcHandle::ROOT;
    message.header.handle = TcHandle { major: 1, minor: 0 };
    message.attributes = vec![TcAttribute::Kind("tbf".into()), TcAttribute::Options(all)];
    message
}
