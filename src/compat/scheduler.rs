//! The released items of `phalanx_scheduler`.

modules! {
    from phalanx_scheduler;
    actor { Objects, SCHEDULER_NAME, Scheduler, SchedulerDeps, Subscribe, Writing, scheduler_child }
    affinity_index { Crowd, Even, Refusal, SortId, View }
    budgets { Budgets, Spent }
    core { Buffers, Eased, NodeIndex, Snapshot, Verdicts }
    devices { DeviceNeeds, DeviceView, Grant, News, Place }
    fit { Causes, Unschedulable }
    gangs { GANG, GANG_SIZE, GangId, GangWaits, Gangs, Places }
    needs { Need, handler }
    peers { Namespaces, Peer, PeerTerm, Selection, Spread, requirements }
    preemption { Fruitless, Preemption, Promises, Victim }
    profiles { CONFIG, CONFIG_KEY, CONFIG_NAMESPACE, Candidate, Choice, Offer, Profile, Profiles, SCHEDULER_NAME, read }
    queue { BACKOFF_INITIAL_MS, BACKOFF_MAX_MS, FLUSH_AFTER_MS, Queue, Uid }
    ranking { Ranking, mixed }
    remedies { is_tied }
    requests {
        AMOUNT_MAX, Constraints, HostPort, MEMORY_PRESSURE, Operator, PodInfo, Requests, Requirement, Term, Tolerates,
        milli, spread_group, whole,
    }
    state { Eased, NodeFacts, NodeIndex, Room, Snapshot, Special, ZONE_LABEL }
    successors { Plan, Successors }
    volumes {
        LOCAL_PATH, MADE, NO_PROVISIONER, PROVISIONED_BY, SELECTED_NODE, VolumeNeeds, VolumeView, capacity, claim_of,
        claims_in_use, claims_of, fits_node, is_block, is_late, is_made, is_provisioned, suits,
    }
}

renamed! {
    crowd => crate::scheduler::affinity_index;
}

pub mod plugins {
    pub use phalanx_scheduler::plugins::{Bearing, Event, Filter, PLUGINS, Plugin, Remedy, Rules, Say, Score, Sort};

    modules! {
        from phalanx_scheduler::plugins;
        balanced_allocation { PLUGIN }
        choice { PLUGIN }
        dynamic_resources { PLUGIN, has_claims, noted }
        image_locality { Images, PLUGIN }
        inter_pod_affinity { PLUGIN }
        needs { PLUGIN }
        node_affinity { PLUGIN, asked }
        node_ports { PLUGIN }
        node_resources { PLUGIN, asked, has_room }
        node_unschedulable { PLUGIN }
        readiness { PLUGIN }
        runtime_class { PLUGIN, Runtimes }
        spread { Groups, PLUGIN }
        taint_toleration { PLUGIN }
        tasks { Advertised, PLUGIN }
        volume_affinity { PLUGIN }
        volume_limits { Limits, PLUGIN }
        volume_restrictions { PLUGIN, Users }
    }
}
