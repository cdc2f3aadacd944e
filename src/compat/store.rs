//! The released items of `phalanx_store`.

pub use phalanx_store::{
    Compare, Consistency, ElectionTimings, Encryption, HistoryLimits, KEY_BYTES_MAX, KeyValue, LAST_RESERVE_BYTES,
    Leadership, Member, MemoryNetwork, Op, OpResponse, Peer, QuicTransport, RESERVE_BYTES, ROUND_TRIP_MS_MAX,
    RaftService, RaftTransport, RangeRequest, RangeResult, Remains, ReplicatedStore, Revision, Role, SECRET_KEY_BYTES,
    SecretKey, ServerId, SnapshotBody, StartError, Store, StoreConfig, StoreCopy, StoreError, StoreFaults, StoreStatus,
    TXN_BYTES_MAX, TXN_OPS_MAX, TransportError, Txn, TxnResult, WITNESS_IDS, Watch, WatchBatch, WatchError, WatchEvent,
    WatchEventKind, Witness, chance_from, free_bytes, is_witness, prefix_end, store_of_one, sync_time,
};
