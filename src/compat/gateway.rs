//! The released items of `phalanx_gateway`.

pub use phalanx_gateway::{
    Audit, AuditError, AuthenticationError, ByteStream, Callout, Certificates, ClusterView, Destination, Extras,
    FRONT_PROXY_KEY, FloatingAddress, Gateway, GatewayConfig, GatewayHandle, Identity, ImageRequest, Issuers,
    JoinHandler, Kubelets, Listen, LogRequest, Loop, MetricsReader, NodeAccess, Patience, SharedAddress, SharedSockets,
    StartError, Streams, Way, process_figures, process_metrics,
};
