//! The released items of `phalanx_api`.

pub use phalanx_api::decode::decode;
pub use phalanx_api::table::table;
pub use phalanx_api::{
    Cause, Decoded, FieldSelector, FieldValidation, IncludeObject, Kind, Kinds, LabelSelector, NewObject, Object,
    Patch, Reason, Status, Subresource, apply_patch, check_patch_type, conform_object, conform_patched,
    conform_patched_as, decode_as, decode_delete_options, event_to_protobuf, from_text, generate_name, is_too_deep,
    openapi_to_protobuf, openapi_v2, parse_patch, prepare_create, prepare_update, read_number, read_parts,
    set_defaults, set_defaults_on_update, to_protobuf, to_text, typed, typed_of, typed_text, validate_create,
    validate_update, validate_update_and_warn, validate_user, warnings, write_number, write_part,
};

modules! {
    from phalanx_api;
    custom {
        Additional, Custom, JsonPath, ListKind, Scale, Schema, Served, Source, Type, api_order, at, kinds_of, served_of,
        set, stored_kind_of,
    }
    decode {
        Decoded, FieldValidation, MEDIA_TYPES, conform_object, conform_patched, conform_patched_as, decode, decode_as,
        decode_delete_options,
    }
    defaults { set_defaults, set_defaults_on_update }
    devices { Selector }
    discovery {
        Aggregated, MAJOR, MINOR, aggregated, api_group, api_group_list, api_resource_list, api_versions, git_version,
        go_arch, version,
    }
    disruption {
        Count, DISRUPTION_TARGET, EVICTION_WAIT, Member, count, counted, is_for, is_over, is_ready, needs_scale, status,
        uncounted,
    }
    failover {
        Fencing, FencingError, SETTINGS_NAME, SETTINGS_NAMESPACE, STATEFUL_NAME, Settings, fencing, is_stateful,
        set_default, validate,
    }
    flowcontrol { judged, levels, schemas }
    kinds {
        ALL_VERBS, CUT_OFF, KILLED_WITH, Kind, Kinds, NODE_STOPPED, Rules, Schedule, Subresource, ZoneError,
        go_duration, group_version, in_group, parse_group_version, pod_has_ended, time_zone,
    }
    landlock { Landlock, PREFIX }
    lifecycle {
        NewObject, PVC_PROTECTION, PV_PROTECTION, SERVICE_CIDR_PROTECTION, VAC_PROTECTION, generate_name,
        prepare_create, prepare_create_by, prepare_update,
    }
    limits { check, complete }
    meta {
        DELETION_COST, DISPLACED, EXCLUSIVE, EXCLUSIVE_DEFAULT, KILLED, MIRROR, NODE_LABEL_FLAGS, OUT_OF_SERVICE,
        STARTED_BY, WARM_PREFIX, annotation, annotations, api_version, child_mut, controller, creation_timestamp,
        deletion_timestamp, finalizers, generate_name, generation, is_terminating, kind, label, labels, metadata_mut,
        micro_time, name, namespace, owner_references, resource_version, same_without, set_text, time, uid, without,
    }
    openapi { described, document, hash, index }
    pod_security { Level, PREFIX, Policy, Standard, Violations }
    policy {
        Binding, Call, Conditions, Constraints, Denial, Facts, Parameters, Policy, Verdict, Wrong, failure_note,
        type_check,
    }
    priority { SYSTEM_CLASSES, SYSTEM_PREFIX, USER_VALUE_MAX, admit, global_default, system_classes }
    quantity { Quantity, QuantityError, Suffix, age, human_duration }
    quota { Usage, charge, corrected, counted, counts, grows, has_room, is_counted, is_for, status, usage }
    runtime_class { HANDLER, NODE_LABEL_PREFIX, admit, named_as_its_handler }
    schema { Field, Form, ListType, Shape, Type, TypeDef, TypeId, type_named, type_of_kind, types }
    selector { FieldSelector, LabelSelector }
    service {
        ANNOUNCED, ANNOUNCED_FEATURE, BALANCED, BALANCED_BY, Family, Holding, NODE_PORTS, ON_NODES_CLASS, SERVICE_NAME,
        Wants, add_cluster_ip, families, fit_families, holdings, is_by_hand, is_external, is_headless,
        set_health_check_port, set_node_port, wants,
    }
    state_metrics { KINDS, Lines, Told }
    status { Cause, Details, Reason, Status }
    stored { Canonical, labels, may_say, tell }
    table { IncludeObject, ListMeta, partial_object_metadata, scale_table, table, without_status }
    validate {
        dns_label, dns_subdomain, is_extended_resource, label_key, label_value, not_supported, qualified_name,
        validate_create, validate_update, validate_update_and_warn, validate_user,
    }
    yaml { NotText, YamlError, documents, documents_each, text, value }
}

renamed! {
    figures => crate::api::state_metrics;
}

pub mod managed {
    pub use phalanx_api::managed::{Author, Intent, Views, apply, apply_new, create, merge, same_but_times, update};

    modules! {
        from phalanx_api::managed;
        schema { Entry, Parts, Schema, Untyped }
    }
}

pub mod patch {
    pub use phalanx_api::patch::{
        APPLY_PATCH, JSON_PATCH, MERGE_PATCH, Patch, STRATEGIC_MERGE_PATCH, apply_patch, check_patch_type, parse_patch,
    };

    modules! {
        from phalanx_api::patch;
        three_way { LAST_APPLIED, last_applied, merge, strategic, with_last_applied }
    }
}

pub mod rbac {
    pub use phalanx_api::rbac::{
        ALL, Ask, GROUP, PolicyRule, Subject, aggregated, described, full_authority, missing, quoted, subject,
    };

    modules! {
        from phalanx_api::rbac;
        defaults { AUTO_UPDATE, objects, updated }
    }
}

pub mod webhook {
    pub use phalanx_api::webhook::{Asked, Client, Hook, Operation, Target};

    modules! {
        from phalanx_api::webhook;
        conversion { Conversion, Converter }
        review { Answer, answer, failed, not_dry, question, request }
    }
}
