//! The released items of `phalanx_objects`.

pub use phalanx_objects::{
    ACCOUNT_KEY, AccountToken, AccountUser, AnyEvent, AnyInformer, Api, ApiObject, BOOTSTRAP_TOKEN_EXPIRATION,
    BOOTSTRAP_TOKEN_NAMESPACE, BOOTSTRAP_TOKEN_TYPE, Bearer, Binding, Bootstrapper, Caller, DeleteOptions, Deleted,
    EventType, FOREGROUND, Guard, HISTORY, HISTORY_MAX, INITIAL_EVENTS_END, Informer, InformerEvent, InformerEvents,
    InformerOptions, ListOptions, Moment, ORPHAN, ObjectEvent, ObjectList, ObjectRef, ObjectWatch, Owners, PastList,
    Patched, Point, Propagation, QuotaChanges, ReadAhead, Recorder, Registry, StatusReport, Tie, TokenOrder,
    TypedEvent, TypedWatch, VERSIONS_PREFIX, Version, VersionMatch, WatchOptions, Webhooks, Write, WriteOptions,
    bootstrap_token_end, check_continue_age, continue_now, forget_secret_tokens, from_object, object_key,
    parse_resource_version, remember_secret_token, request_step, requested_uid, selector_text, to_object,
};

modules! {
    from phalanx_objects;
    failover { UNFENCED_KEY }
}
