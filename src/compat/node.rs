//! The released items of `phalanx_node`.

pub use phalanx_node::{
    Agent, AgentConfig, AgentError, AgentOptions, Assignment, AssignmentEvent, ContainerActor, ControlPlane,
    ControlPlaneError, CrashLoopTimes, EVENTS_WAITING_MAX, Ending, EventRecord, EventType, Feed, FeedEvent, Fence,
    Isolated, IssuedToken, KUBELET_VERSION, Layout, NodeActor, PODS_MAX, PodActor, PodId, PodNetwork, PodReport,
    PodTokenRequest, ReportOutcome, Reporter, Reserved, ReservedError, Services, ServicesActor, ShutdownGrace,
    SyncActor, Unfence, cgroup_of, forget_pods, has_isolated, is_exclusive, keep_cgroups_in,
};

modules! {
    from phalanx_node;
    crash_loop { CrashLoop, CrashLoopTimes, backoff, go_duration }
    env { EnvError, NodeFacts, Source, SourceKind, Sources, expand_all, references, resolve, resolve_with }
    logs { LogError, LogRequest }
    node_info { KUBELET_VERSION, NodeActor, keep_transitions }
    probe { Outcome, ProbeKind, ProbeState, ProbeTimes }
    references { Referred, api_reference, is_mirror, references }
    status {
        ALL_RESTARTING, ContainerView, Facts, Failure, Holding, Plan, RESIZE_IN_PROGRESS, RESIZE_PENDING, RestartPolicy,
        RunState, Termination, kube_time, last_pod_status, lost_pod_status, plan, pod_status, qos_class,
    }
    streams { PodDialer, PodRef, StreamError }
    usage { ContainerUsage, NodeUsage, PastUsage, Usage }
}

pub mod eviction {
    pub use phalanx_node::eviction::{EVICTED, EvictionActor, Pressure, Settings, is_critical};

    modules! {
        from phalanx_node::eviction;
        thresholds { Amount, HARD, HARD_LOCAL, Pressure, Settings, Signal, TRANSITION, Threshold, ThresholdError }
    }
}

pub mod manifests {
    pub use phalanx_node::manifests::ManifestsActor;

    modules! {
        from phalanx_node::manifests;
        core { Files, HASH, MIRROR, MirrorStep, Plan, SOURCE, Seen, api_reference, mirror_steps, plan, pods, shows }
    }
}

pub mod volumes {
    pub use phalanx_node::volumes::{
        Cause, Claimed, DiskUse, PodFiles, PodVolumes, Refresher, VolumeError, Volumes, are_there, capacity_bytes,
        is_automatic, remove_tree, unmount, usage,
    };

    modules! {
        from phalanx_node::volumes;
        csi { Drivers, KUBELET, follow }
        memory { collect, directory, forget, in_memory, make }
    }
}
