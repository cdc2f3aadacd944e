//! The released items of `phalanx_controllers`.

pub use phalanx_controllers::{Candidate, ControlDeps, Offer, Profile, control_children};

modules! {
    from phalanx_controllers;
    bootstraptokens { BootstrapTokens }
    clusterroles { ClusterRoles }
    definitions { Definitions }
    fencing { DefaultFencing }
    index { Index, concerned }
    ingress { Ingresses }
    loadbalancers { LoadBalancers, POOL, POOL_KEY, POOL_NAMESPACE, VIRTUAL_IP, VIRTUAL_IP_KEY, virtual_ip_in }
    ownership {
        Claim, Claimed, Labels, claim, claimed, controller_of, controller_reference, is_controlled_by, is_empty, key_of,
        revision_of, selects,
    }
    policies { PolicyTypes }
    quotas { Quotas }
    ranges { Ranges }
    reconcile {
        Fault, Feed, Key, KindActor, Next, ObjectActor, Ready, ReconcileError, Reconciler, Urgency, counted_child,
        kind_child, object_path,
    }
    replicationcontroller { ReplicationControllers }
    serviceaccounts { AccountTokens, DEFAULT, ROOT_CERTIFICATE, SECRET_TYPE, ServiceAccounts }
    watches { Hub, Synced, Watches, feed, read_ahead }
}

pub mod autoscaler {
    pub use phalanx_controllers::autoscaler::{Adapters, Answer, Autoscalers, COMPONENT, Meter, Question};

    modules! {
        from phalanx_controllers::autoscaler;
        adapters { Adapters, Answer, Question, propose, question }
        core { Decision, Finding, History, conditions, decide, status, tolerance }
        metrics { Proposal, Tolerance, Unknown, Usages, propose }
    }
}

pub mod configuration {
    pub use phalanx_controllers::configuration::{ConfigFollowers, Configured};

    modules! {
        from phalanx_controllers::configuration;
        core { CONFIG, Contents, Note, content, follows, named, note }
    }
}

pub mod cronjob {
    pub use phalanx_controllers::cronjob::CronJobs;

    modules! {
        from phalanx_controllers::cronjob;
        core { Plan, SCHEDULED, plan }
    }
}

pub mod daemonset {
    pub use phalanx_controllers::daemonset::DaemonSets;

    modules! {
        from phalanx_controllers::daemonset;
        core { Plan, View, is_of, plan }
        rollback { Way, is_complete, way }
    }
}

pub mod deployment {
    pub use phalanx_controllers::deployment::{COMPLETE, Deployments, resolve};

    modules! {
        from phalanx_controllers::deployment;
        core { Plan, after_collision, after_refusal, plan }
        template {
            DESIRED_REPLICAS, HASH_LABEL, MAX_REPLICAS, REVISION, REVISION_HISTORY, annotate, annotate_current,
            annotate_replicas, annotation, digest, new_replica_set, replicas_annotation, revision, same_template,
            template_hash, with_both_account_fields,
        }
    }
}

pub mod deviceclaims {
    pub use phalanx_controllers::deviceclaims::{DeviceClaims, PodClaims};

    modules! {
        from phalanx_controllers::deviceclaims;
        core { freed, is_done, made_for, missing, new_claim, unprotected }
    }
}

pub mod disruption {
    pub use phalanx_controllers::disruption::{Budgets, SparedPods};

    modules! {
        from phalanx_controllers::disruption;
        core { Plan, is_for, matters, plan, spared_at, uncounted, untyped }
    }
}

pub mod endpoints {
    pub use phalanx_controllers::endpoints::{
        ApiService, DnsService, EndpointSlices, LegacyEndpoints, MirroredEndpoints,
    };

    modules! {
        from phalanx_controllers::endpoints;
        core {
            LEGACY_MANAGED_BY, MANAGED_BY, MIRROR, Plan, SERVICE_NAME, SLICE_ENDPOINTS_MAX, api_slices, legacy,
            mirrored, owner, plan, selector, selects, shown,
        }
    }
}

pub mod garbage {
    pub use phalanx_controllers::garbage::{GarbageCollector, OldEvents, OldPods};

    modules! {
        from phalanx_controllers::garbage;
        core { Decision, FOREGROUND, Graph, Item, ORPHAN, Owner, Propagation, Uid }
    }
}

pub mod job {
    pub use phalanx_controllers::job::Jobs;

    modules! {
        from phalanx_controllers::job;
        core { Attempt, Plan, expires_at, plan }
        facts {
            FAILURES, IGNORED_FAILURES, INDEX, TRACKING, containers, ended_at, failures_before, has_failed, holds,
            index_of, is_disrupted, is_ending, is_foreign, is_indexed, is_tracked, over, tracked_by, waits_for_the_end,
            was_stopped,
        }
        indexes { Indexes }
        policy { Verdict, judge, success }
    }
}

pub mod namespace {
    pub use phalanx_controllers::namespace::{Namespaces, Strays};

    modules! {
        from phalanx_controllers::namespace;
        core { AfterSweep, FINALIZER, Next, Remains, Turn, after_sweep, next }
    }
}

pub mod nodes {
    pub use phalanx_controllers::nodes::{
        Bound, LEFT, Loss, Nodes, node_away, node_back, node_dead, node_lost, remember_loss,
    };

    modules! {
        from phalanx_controllers::nodes;
        core {
            Evictions, NO_EXECUTE, NO_SCHEDULE, Seen, UNREACHABLE, driven_away, driving, evictions, is_away, is_lost,
            is_marked, is_out_of_service, is_shared, is_silent, judged, lost_pods, marked_away, marked_back,
            marked_dead, marked_lost, marked_short,
        }
    }
}

pub mod orphans {
    pub use phalanx_controllers::orphans::Orphans;

    modules! {
        from phalanx_controllers::orphans;
        core { ABSENT_MAX, failed, may_go }
    }
}

pub mod pods {
    pub use crate::scheduler::needs;
    pub use crate::scheduler::peers;
    pub use crate::scheduler::requests;
    pub use crate::scheduler::volumes;
    pub use phalanx_controllers::pods::{
        AWAITS_REPLACEMENT, DISRUPTION_TARGET, STATEFUL_NAME, available_at, awaits_replacement, condition, disruption,
        has_ended, is_active, is_available, is_exclusive, is_finished, is_given_up, is_leaving, is_ready, is_stopped,
        is_terminating, must_run_once, node_name, phase, to_delete,
    };

    modules! {
        from phalanx_controllers::pods;
        devices { PROTECTION, device_claims, is_reserved_for }
        failover {
            DISPLACED, Doubt, Fencing, REPLACES, STATEFUL_NAME, fencing, is_displaced, is_exclusive,
            is_fenced_by_default, is_stateful, must_run_once, replaces,
        }
        pod_level { limits, requests, resources }
        tasks { Mismatch, NAMES, NodeTasks, ONLY_TASKS, PodTasks, RUNTIME, VERSION, task_of }
    }
}

pub mod replicaset {
    pub use phalanx_controllers::replicaset::{ReplicaSets, Replicas, Replicated};

    modules! {
        from phalanx_controllers::replicaset;
        core { BURST_REPLICAS, Failure, Plan, SLOW_START_INITIAL, batches, desired, held_until, new_pod, plan, status }
    }
}

pub mod revisions {
    pub use phalanx_controllers::revisions::Revisions;

    modules! {
        from phalanx_controllers::revisions;
        core { Found, POD_REVISION, data, find, name, new, sort, surplus, template }
        rollback { Rollback, decide, is_wanted }
    }
}

pub mod statefulset {
    pub use phalanx_controllers::statefulset::StatefulSets;

    modules! {
        from phalanx_controllers::statefulset;
        core { Birth, Plan, Revision, View, claimed, plan }
    }
}

pub mod volumes {
    pub use phalanx_controllers::volumes::{Attachments, AttributesClasses, Claims, EphemeralVolumes, Volumes};

    pub mod core {
        pub use phalanx_controllers::volumes::core::{
            ClaimStep, DIRECTORY, VolumeStep, asked, bound_claim, bound_volume, claim_step, ephemeral_claims, grown,
            held, holds, is_doomed, node_of, refers_to, released, released_volume, unselected, volume_step,
            with_bound_status,
        };
        pub use phalanx_pods::volumes::{LOCAL_PATH, is_provisioned};
    }

    modules! {
        from phalanx_controllers::volumes;
        attach {
            attached, attachment, attachment_name, detached_after, is_attachable, is_own, is_shared, name_on_nodes,
        }
    }
}
