//! Every item that a release exported still resolves at its path. If this file stops compiling, add a deprecated alias.
//!
//! This file is long because it lists every item.
#![allow(deprecated, unused_imports)]

#[rustfmt::skip]
const _: () = { use phalanx::{Cluster, ClusterBuilder, ClusterError, LogOptions, NodeInfo, Offer, TaskContext, TaskRegistry, Watch, WatchEvent, api, cli, cluster, control, controllers, gateway, image, k8s_openapi, kube, network, node, registry, rootless, runtime, scheduler, security, store}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::{Cli, CliError, Command, Global, Output, agent, api_resources, api_versions, apply, auth, authority, autoscale, backup, bench, certificate, chaos, client, cluster_info, columns, config, console, cordon, cp, create, debug, delete, demo, demo_server, describe, diff, discovery, down, drain, edit, encryption, error, events, exec, explain, expose, failover, get, global, history, image, kubeconfig, kustomize, label, last_applied, logs, main, manifest, node, order, outcome, own, past, patch, pod, port_forward, progress, proxy, prune, reach, reconcile, refusal, replace, rollback, rollout, run, scale, server, session, set, shutdown, simulate, status, taint, takeover, template, text, token, top, tree, up, version, votes, wait, watch, why}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::agent::{AgentArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::api_resources::{ApiResourcesArgs, SortBy, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::api_versions::{ApiVersionsArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::apply::{ApplyArgs, applied, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::auth::{AuthArgs, AuthCommand, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::authority::{AuthorityArgs, AuthorityCommand, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::autoscale::{AutoscaleArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::backup::{BackupArgs, PassphraseArgs, RecoverArgs, RestoreArgs, StoreArgs, recover, restore, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::bench::{BenchArgs, BenchCommand, FailoverArgs, Kind, api, run, schedule, takeover}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::bench::api::{ApiArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::bench::schedule::{Bed, ScheduleArgs, control_deps, node, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::bench::takeover::{TakeoverArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::certificate::{CertificateArgs, CertificateCommand, Requests, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::chaos::{ChaosArgs, ChaosCommand, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::client::{ACCEPT_TABLE, APPLY_PATCH, ApiClient, BOOKMARKS, JSON, JSON_PATCH, MERGE_PATCH, Payload, Pieces, STRATEGIC_PATCH, Watch, elsewhere}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::cluster_info::{ClusterInfoArgs, ClusterInfoCommand, DumpArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::columns::{Columns, align, line_width}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::config::{ConfigArgs, ConfigCommand, Plugin, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::console::{ConsoleArgs, machines, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::console::machines::{Machines}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::cordon::{CordonArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::cp::{CpArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::create::{CreateArgs, data, made, rights, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::create::data::{Data, Hash, Secret}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::create::made::{Container, Made}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::create::rights::{Rules, Subjects, binding, role}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::debug::{Copied, DebugArgs, Profile, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::delete::{Cascade, DeleteArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::demo::{DemoArgs, core, lines, run, view}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::demo::core::{Event, FEED_MAX, Goal, Node, Show, Stopwatch, ms}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::demo::lines::{HONESTY, line, table}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::demo::run::{run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::demo::view::{run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::demo_server::{DemoServerArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::describe::{DescribeArgs, pod_template, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::diff::{DiffArgs, run, without_note}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::discovery::{Resource, Resources, Target, select, select_each, select_in, selector, with_type}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::down::{DownArgs, run, stop}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::drain::{DrainArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::edit::{EditArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::encryption::{EncryptionArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::error::{CliError, EXIT_FAILURE, complain, draws, print, println, remark, report, warn}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::events::{EventsArgs, run, seen, sort}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::exec::{AttachArgs, ExecArgs, attach, pod_name, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::explain::{ExplainArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::expose::{ExposeArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::failover::{ANSWER_DEADLINE, APP, NAMESPACE, PORT, any, board, clients, leader, observe, workload, write}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::failover::board::{Board, Change, News, PodSeen, condition, version}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::failover::observe::{CHANGES_QUEUE, observe, once}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::failover::write::{Accepted, first_accepted, is_there}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::get::{GetArgs, Printer, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::global::{Global, Output}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::history::{HistoryArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::image::{ImageArgs, ImageCommand, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::kubeconfig::{KubeconfigArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::kustomize::{KustomizeArgs, appended, documents, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::label::{AnnotateArgs, LabelArgs, run_annotate, run_label}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::last_applied::{ApplyCommand, EditArgs, SetArgs, ViewArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::logs::{LogsArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::manifest::{Chosen, Document, DryRun, Filename, INPUT_BYTES_MAX, Intent, Local, ManifestError, Place, Validate, Validation, at, read, split}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::node::{NodeArgs, NodeCommand, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::order::{sort, sorted}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::outcome::{Outcomes, Overrides, Trial, manager, order_after, override_with, patched, place, pod_spec_path, within}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::own::{call}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::past::{account_of, anew, back, changes, explained, give_to, history_path, moment, root, wanted}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::patch::{Form, PatchArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::pod::{Chosen, Search, all, choose, connect, container, ended, exit_code, selector_text}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::port_forward::{PortForwardArgs, Ports, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::progress::{Progress}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::proxy::{ProxyArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::prune::{left_over, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::reach::{Reach, Warnings, known_to, options}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::reconcile::{ReconcileArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::refusal::{of, of_patch}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::replace::{Removal, ReplaceArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::rollback::{Hidden, RollbackArgs, everything, objects, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::rollout::{REVISION, RolloutArgs, RolloutCommand, What, deployment_status, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::run::{Restart, RunArgs, once, pairs, print_log, run, variables}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::scale::{ScaleArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::server::{EvictionArgs, MemberArgs, RangeArgs, ServerArgs, ServerPart, run, run_member}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::session::{BROKE_OFF, Wanted, interactive, path, run, terminal}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::set::{SetArgs, SetCommand, Where, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::shutdown::{ShutdownArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::simulate::{SimulateArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::status::{StatusArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::taint::{TaintArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::takeover::{take_over}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::template::{FORMATS, Template, field_path}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::text::{NONE, UNKNOWN, age, counted, harmless, human_duration, int_at, json, labels, list_at, long_time, name, namespace, pairs, parse_time, query, scalar, span, span_s, str_at, without_managed_fields, words, yaml}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::token::{Role, TokenArgs, TokenCommand, run, servers}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::top::{SortBy, TopArgs, What, Which, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::tree::{Source, TreeArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::up::{Interrupts, UpArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::version::{VersionArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::votes::{ServerCommand, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::wait::{WaitArgs, Wanted, run, until}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::watch::{WatchArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::cli::why::{WhyArgs, run}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::{Cause, Decoded, FieldSelector, FieldValidation, IncludeObject, Kind, Kinds, LabelSelector, NewObject, Object, Patch, Reason, Status, Subresource, apply_patch, check_patch_type, conform_object, conform_patched, conform_patched_as, custom, decode, decode_as, decode_delete_options, defaults, devices, discovery, disruption, event_to_protobuf, figures, flowcontrol, from_text, generate_name, is_too_deep, kinds, landlock, lifecycle, limits, managed, meta, openapi, openapi_to_protobuf, openapi_v2, parse_patch, patch, pod_security, policy, prepare_create, prepare_update, priority, quantity, quota, rbac, read_number, read_parts, runtime_class, schema, selector, service, set_defaults, status, stored, table, to_protobuf, to_text, typed, typed_of, typed_text, validate, validate_create, validate_update, validate_update_and_warn, validate_user, warnings, webhook, write_number, write_part, yaml}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::custom::{Additional, Custom, JsonPath, ListKind, Scale, Schema, Served, Source, Type, api_order, at, kinds_of, served_of, set, stored_kind_of}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::decode::{Decoded, FieldValidation, MEDIA_TYPES, conform_object, conform_patched, conform_patched_as, decode, decode_as, decode_delete_options}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::defaults::{set_defaults}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::devices::{Selector}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::discovery::{Aggregated, MAJOR, MINOR, aggregated, api_group, api_group_list, api_resource_list, api_versions, git_version, go_arch, version}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::disruption::{Count, DISRUPTION_TARGET, EVICTION_WAIT, Member, count, counted, is_for, is_over, is_ready, needs_scale, status, uncounted}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::figures::{KINDS, Lines, Told}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::flowcontrol::{judged, levels, schemas}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::kinds::{ALL_VERBS, CUT_OFF, KILLED_WITH, Kind, Kinds, NODE_STOPPED, Rules, Schedule, Subresource, ZoneError, group_version, in_group, parse_group_version, pod_has_ended, time_zone}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::landlock::{Landlock, PREFIX}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::lifecycle::{NewObject, PVC_PROTECTION, PV_PROTECTION, SERVICE_CIDR_PROTECTION, VAC_PROTECTION, generate_name, prepare_create, prepare_create_by, prepare_update}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::limits::{check, complete}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::managed::{Author, Intent, Views, apply, apply_new, create, merge, same_but_times, schema, update}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::managed::schema::{Entry, Parts, Schema, Untyped}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::meta::{DELETION_COST, EXCLUSIVE, MIRROR, STARTED_BY, annotation, annotations, api_version, child_mut, controller, creation_timestamp, deletion_timestamp, finalizers, generate_name, generation, is_terminating, kind, label, labels, metadata_mut, micro_time, name, namespace, owner_references, resource_version, set_text, time, uid}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::openapi::{described, document, hash, index}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::patch::{APPLY_PATCH, JSON_PATCH, MERGE_PATCH, Patch, STRATEGIC_MERGE_PATCH, apply_patch, check_patch_type, parse_patch, three_way}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::patch::three_way::{LAST_APPLIED, last_applied, merge, strategic, with_last_applied}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::pod_security::{Level, PREFIX, Policy, Standard, Violations}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::policy::{Binding, Call, Conditions, Constraints, Denial, Facts, Parameters, Policy, Verdict, Wrong, failure_note, type_check}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::priority::{SYSTEM_CLASSES, SYSTEM_PREFIX, USER_VALUE_MAX, admit, global_default, system_classes}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::quantity::{Quantity, QuantityError, Suffix, age, human_duration}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::quota::{Usage, charge, corrected, counted, counts, grows, has_room, is_counted, is_for, status, usage}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::rbac::{ALL, Ask, GROUP, PolicyRule, Subject, aggregated, defaults, described, full_authority, missing, quoted, subject}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::rbac::defaults::{AUTO_UPDATE, objects, updated}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::runtime_class::{HANDLER, NODE_LABEL_PREFIX, admit, named_as_its_handler}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::schema::{Field, Form, ListType, Shape, Type, TypeDef, TypeId, type_named, type_of_kind, types}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::selector::{FieldSelector, LabelSelector}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::service::{BALANCED, BALANCED_BY, Family, Holding, NODE_PORTS, SERVICE_NAME, Wants, add_cluster_ip, families, fit_families, holdings, is_by_hand, is_external, is_headless, set_health_check_port, set_node_port, wants}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::status::{Cause, Details, Reason, Status}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::stored::{labels, may_say, tell}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::table::{IncludeObject, ListMeta, partial_object_metadata, scale_table, table, without_status}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::validate::{dns_label, dns_subdomain, is_extended_resource, label_key, label_value, not_supported, qualified_name, validate_create, validate_update, validate_update_and_warn, validate_user}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::webhook::{Asked, Client, Hook, Operation, Target, conversion, review}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::webhook::conversion::{Conversion, Converter}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::webhook::review::{Answer, answer, failed, not_dry, question, request}; };
#[rustfmt::skip]
const _: () = { use phalanx::api::yaml::{NotText, YamlError, documents, documents_each, text, value}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::{admin, backup, containers, credentials, embedded, front, identity, kubeconfig, layout, local, logs, member, membership, processes, roles, roster, server, status, streams, witness}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::admin::{ANSWER_DEADLINE, AdminError, AdminRequest, AdminResponse, call, call_any, listen, serve}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::backup::{Begun, Fetched, Left, Living, Place, S3, S3Error, fetch, keep, left, passphrase, restore, store_at}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::containers::{CniDirs, Containers, DefaultRuntime}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::credentials::{Credentials}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::embedded::{Cluster, ClusterBuilder, ClusterError, LogOptions, NodeInfo, Watch, WatchEvent}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::front::{PastUsageRequest, StatusRequest, SummaryRequest, TreeRequest, UsageRequest, View, serve_usage}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::identity::{NodeIdentity}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::kubeconfig::{Merged, parse, read, way}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::layout::{ClusterDir, ClusterFile, ClusterNode, FORMAT, LayoutError, NodeDir, NodeFile, RunFile, images, make_directory, pod_host, seccomp}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::local::{Ended, LocalCluster, LocalError, LocalNode, NODES_MAX, SERVERS_MAX, UpOptions, UpProgress}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::logs::{open, serve}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::member::{Member, MemberConfig, MemberError, Shared}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::membership::{API_NAMES, ClusterRecord, MEMBERS_PREFIX, Membership, MembershipError, check_name}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::processes::{Process, kill_node, of_node, process, table}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::roles::{Leadership, Refresh, api_address}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::roster::{Hello, MEMBERSHIP_PATH, Roster, Whereabouts}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::server::{Server}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::status::{NodeAnswer, advice, can_write, is_missed, links, merge, silent, unisolated, unreadable}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::streams::{open, serve}; };
#[rustfmt::skip]
const _: () = { use phalanx::cluster::witness::{Witness}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::{agent, endpoint, feed, lease, node, renewal, restriction, server, session, wire}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::agent::{feed, renewal, session}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::agent::feed::{FeedClient}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::agent::session::{RemoteControlPlane}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::feed::{FEED_PATH, client, server}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::server::{assignments, feed, lease, node, restriction, session}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::server::assignments::{Assignments}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::server::feed::{FeedServer, Holders}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::server::node::{Look, NodeActor, NodeDeps, Standing, Standings, found_away, node_child}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::server::restriction::{NodeRestriction, keeps_nodes_apart}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::server::session::{Desk, Registered, SERVER_LABEL, SessionServer}; };
#[rustfmt::skip]
const _: () = { use phalanx::control::session::{ASSIGNMENTS_PATH, ASSIGNMENT_FRAME_BYTES_MAX, SESSION_PATH, SessionCall, assignments, client, server}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::{ControlDeps, Offer, Profile, autoscaler, bootstraptokens, clusterroles, configuration, control_children, cronjob, daemonset, definitions, deployment, deviceclaims, disruption, endpoints, garbage, index, ingress, job, loadbalancers, namespace, nodes, orphans, ownership, pods, policies, quotas, ranges, reconcile, replicaset, replicationcontroller, revisions, serviceaccounts, statefulset, volumes, watches}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::autoscaler::{Adapters, Answer, Autoscalers, COMPONENT, Meter, Question, adapters, core, metrics}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::autoscaler::adapters::{Adapters, Answer, Question, propose, question}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::autoscaler::core::{Decision, Finding, History, conditions, decide, status, tolerance}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::autoscaler::metrics::{Proposal, Tolerance, Unknown, Usages, propose}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::bootstraptokens::{BootstrapTokens}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::clusterroles::{ClusterRoles}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::configuration::{ConfigFollowers, Configured, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::configuration::core::{CONFIG, Contents, Note, content, follows, named, note}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::cronjob::{CronJobs, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::cronjob::core::{Plan, SCHEDULED, plan}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::daemonset::{DaemonSets, core, rollback}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::daemonset::core::{Plan, View, is_of, plan}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::daemonset::rollback::{Way, is_complete, way}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::definitions::{Definitions}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::deployment::{COMPLETE, Deployments, core, resolve, template}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::deployment::core::{Plan, after_collision, after_refusal, plan}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::deployment::template::{DESIRED_REPLICAS, HASH_LABEL, MAX_REPLICAS, REVISION, REVISION_HISTORY, annotate, annotate_current, annotate_replicas, annotation, digest, new_replica_set, replicas_annotation, revision, same_template, template_hash}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::deviceclaims::{DeviceClaims, PodClaims, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::deviceclaims::core::{freed, is_done, made_for, missing, new_claim, unprotected}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::disruption::{Budgets, SparedPods, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::disruption::core::{Plan, is_for, matters, plan, spared_at, uncounted, untyped}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::endpoints::{ApiService, EndpointSlices, LegacyEndpoints, MirroredEndpoints, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::endpoints::core::{LEGACY_MANAGED_BY, MANAGED_BY, MIRROR, Plan, SERVICE_NAME, SLICE_ENDPOINTS_MAX, api_slices, legacy, mirrored, owner, plan, selector, selects, shown}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::garbage::{GarbageCollector, OldEvents, OldPods, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::garbage::core::{Decision, FOREGROUND, Graph, Item, ORPHAN, Owner, Propagation, Uid}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::index::{Index, concerned}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::ingress::{Ingresses}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::job::{Jobs, core, facts, indexes, policy}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::job::core::{Attempt, Plan, expires_at, plan}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::job::facts::{FAILURES, IGNORED_FAILURES, INDEX, TRACKING, containers, ended_at, failures_before, has_failed, holds, index_of, is_disrupted, is_ending, is_foreign, is_indexed, is_tracked, over, tracked_by, waits_for_the_end, was_stopped}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::job::indexes::{Indexes}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::job::policy::{Verdict, judge, success}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::loadbalancers::{LoadBalancers, POOL, POOL_KEY, POOL_NAMESPACE}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::namespace::{Namespaces, Strays, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::namespace::core::{AfterSweep, FINALIZER, Next, Remains, Turn, after_sweep, next}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::nodes::{Bound, Loss, Nodes, core, node_away, node_back, node_lost}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::nodes::core::{Evictions, NO_EXECUTE, NO_SCHEDULE, Seen, UNREACHABLE, driven_away, driving, evictions, is_away, is_lost, is_silent, judged, lost_pods, marked_away, marked_back, marked_lost, marked_short}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::orphans::{Orphans, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::orphans::core::{ABSENT_MAX, failed, may_go}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::ownership::{Claim, Claimed, Labels, claim, claimed, controller_of, controller_reference, is_controlled_by, is_empty, key_of, revision_of, selects}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::policies::{PolicyTypes}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::quotas::{Quotas}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::ranges::{Ranges}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::reconcile::{Fault, Feed, Key, KindActor, Next, ObjectActor, Ready, ReconcileError, Reconciler, Urgency, counted_child, kind_child, object_path}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::replicaset::{ReplicaSets, Replicas, Replicated, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::replicaset::core::{BURST_REPLICAS, Failure, Plan, SLOW_START_INITIAL, batches, desired, held_until, new_pod, plan, status}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::replicationcontroller::{ReplicationControllers}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::revisions::{Revisions, core, rollback}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::revisions::core::{Found, POD_REVISION, data, find, name, new, sort, surplus, template}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::revisions::rollback::{Rollback, decide, is_wanted}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::serviceaccounts::{AccountTokens, DEFAULT, ROOT_CERTIFICATE, SECRET_TYPE, ServiceAccounts}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::statefulset::{StatefulSets, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::statefulset::core::{Birth, Plan, Revision, View, claimed, plan}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::volumes::{Attachments, AttributesClasses, Claims, EphemeralVolumes, Volumes, attach, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::volumes::attach::{attached, attachment, attachment_name, detached_after, is_attachable, is_own, is_shared, name_on_nodes}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::volumes::core::{ClaimStep, DIRECTORY, VolumeStep, asked, bound_claim, bound_volume, claim_step, ephemeral_claims, grown, held, holds, is_doomed, node_of, refers_to, released, released_volume, unselected, volume_step, with_bound_status}; };
#[rustfmt::skip]
const _: () = { use phalanx::controllers::watches::{Hub, Synced, Watches, feed, read_ahead}; };
#[rustfmt::skip]
const _: () = { use phalanx::gateway::{Audit, AuditError, AuthenticationError, ByteStream, Callout, Certificates, ClusterView, Destination, Extras, FRONT_PROXY_KEY, Gateway, GatewayConfig, GatewayHandle, Identity, Issuers, JoinHandler, Kubelets, Listen, LogRequest, MetricsReader, NodeAccess, Patience, SharedAddress, SharedSockets, StartError, Streams, Way, process_figures}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::{Collected, Credentials, DOCUMENT_BYTES_MAX, Disk, IDENTITY_TOKEN, Image, ImageError, ImageService, ImageStore, LAYER_BYTES_MAX, LAYER_ENTRIES_MAX, Meter, Progress, PullPolicy, PullRequest, REGISTRY_TOKEN, ReadyImage, Settings, Use, Vetted, full_name, layout, load, pinned, pull, reference, scan, service, store}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::layout::{build}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::load::{Loaded, load}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::pull::{Meter, Progress}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::scan::{Finding, Kind, Package, Severity, gate, osv, packages, report}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::scan::gate::{REPORTS}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::scan::osv::{findings}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::scan::packages::{Contents, read}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::scan::report::{Report, cyclonedx_of, parse}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::service::{Collected, Disk, ImageService, PullPolicy, PullRequest, ReadyImage, Settings}; };
#[rustfmt::skip]
const _: () = { use phalanx::image::store::{Image, ImageStore, Locked}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::{BothSides, ClusterNetwork, PlanError, Protocol, ServicePort, ServiceTable, ServiceTableError, any_certificate, catalog, cni, dns, health, ingress, keeper, load_balancer, nft, objects, pods, policies, ports, proxy, service_links, services}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::any_certificate::{HTTP2, connector, http1_connector, name, verifier}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::catalog::{Catalog, ServiceKey, Touched, endpoints}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::cni::{Attached, CniError, PluginConfig, PluginNetworks, PluginPod, forget}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::dns::{CLUSTER_DOMAIN, ClusterDns, DnsError, DnsServer, DomainError, ResolvConf, Upstreams, Zone, files, hostname, hosts, zone}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::dns::files::{ClusterDns, NAMESERVERS_MAX, ResolvConf, SEARCHES_MAX, hostname, hosts}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::dns::zone::{Answer, DomainError, TTL_S, Zone}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::health::{Health}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::ingress::{CertificateError, INGRESS_LABEL, INGRESS_READY, IngressPorts, IngressProxy, Needs, Scheme, Update, certified, headers, routes}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::ingress::headers::{Host, Origin, Speech, end_with_connection, in_url, path_of, rewritten, speak, takes_trailers, to_pod, upgrade_of}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::ingress::routes::{Backend, BackendPort, CLASS_ANNOTATION, CONTROLLER, Route, Routes, SecretRef, class_of, faults_of, is_ours, secrets_of}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::keeper::{Keeper}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::load_balancer::{AddressPool, Held, Networks, ON_NETWORKS, hold}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::nft::{Base, Batch, Connection, Data, Element, Family, Field, Gives, Hook, Ip, Kind, LOCAL, Memory, NftError, ORIGINAL, Rule, Set, Socket, TYPES_MAX, Table, Type, Value, Verdict, bytes, state, status}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::objects::{Change, FOLLOWED, Followed, Object, ObjectKey, SERVICE_NAME_LABEL, UNREACHABLE}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::pods::{Adopted, Attachment, Claim, HostPort, NetworkError, NodeRoute, Overlay, PodInterfaces, PodNetworkConfig, PodReach, PodSide, WayOut, check_free, dial, is_alive, is_taken_over}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::policies::{Objects, PolicyFilter, is_at}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::ports::{ServicePorts, TableChange, is_ready, port_name, service_ports}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::proxy::{CONNECTIONS_MAX, Proxy}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::service_links::{variables}; };
#[rustfmt::skip]
const _: () = { use phalanx::network::services::{ServiceFilter, ServiceFilterConfig, remove_all}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::{Agent, AgentConfig, AgentError, Assignment, AssignmentEvent, ContainerActor, ControlPlane, ControlPlaneError, CrashLoopTimes, EVENTS_WAITING_MAX, Ending, EventRecord, EventType, Feed, FeedEvent, Fence, Isolated, IssuedToken, KUBELET_VERSION, Layout, NodeActor, PODS_MAX, PodActor, PodNetwork, PodReport, PodTokenRequest, ReportOutcome, Reporter, Services, ServicesActor, ShutdownGrace, SyncActor, Unfence, cgroup_of, crash_loop, env, eviction, forget_pods, has_isolated, is_exclusive, keep_cgroups_in, logs, manifests, node_info, probe, references, status, streams, usage, volumes}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::crash_loop::{CrashLoop, CrashLoopTimes, backoff, go_duration}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::env::{EnvError, NodeFacts, Source, SourceKind, Sources, expand_all, references, resolve, resolve_with}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::eviction::{EVICTED, EvictionActor, Pressure, Settings, is_critical, thresholds}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::eviction::thresholds::{Amount, HARD, HARD_LOCAL, Pressure, Settings, Signal, TRANSITION, Threshold, ThresholdError}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::logs::{LogError, LogRequest}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::manifests::{ManifestsActor, core}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::manifests::core::{Files, HASH, MIRROR, MirrorStep, Plan, SOURCE, Seen, api_reference, mirror_steps, plan, pods, shows}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::node_info::{KUBELET_VERSION, NodeActor, keep_transitions}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::probe::{Outcome, ProbeKind, ProbeState, ProbeTimes}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::status::{ALL_RESTARTING, ContainerView, Facts, Failure, Holding, Plan, RESIZE_IN_PROGRESS, RESIZE_PENDING, RestartPolicy, RunState, Termination, kube_time, last_pod_status, lost_pod_status, plan, pod_status, qos_class}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::streams::{PodDialer, PodRef, StreamError}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::usage::{ContainerUsage, NodeUsage, PastUsage, Usage}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::volumes::{Cause, Claimed, DiskUse, PodFiles, PodVolumes, Refresher, VolumeError, Volumes, are_there, capacity_bytes, csi, is_automatic, memory, remove_tree, unmount, usage}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::volumes::csi::{Drivers, KUBELET, follow}; };
#[rustfmt::skip]
const _: () = { use phalanx::node::volumes::memory::{collect, directory, forget, in_memory, make}; };
#[rustfmt::skip]
const _: () = { use phalanx::registry::{ACCOUNT_KEY, AccountToken, AccountUser, AnyEvent, AnyInformer, Api, ApiObject, BOOTSTRAP_TOKEN_EXPIRATION, BOOTSTRAP_TOKEN_NAMESPACE, BOOTSTRAP_TOKEN_TYPE, Bearer, Binding, Bootstrapper, Caller, DeleteOptions, Deleted, EventType, FOREGROUND, Guard, HISTORY, HISTORY_MAX, INITIAL_EVENTS_END, Informer, InformerEvent, InformerEvents, InformerOptions, ListOptions, Moment, ORPHAN, ObjectEvent, ObjectList, ObjectRef, ObjectWatch, Owners, PastList, Patched, Point, Propagation, QuotaChanges, ReadAhead, Recorder, Registry, StatusReport, Tie, TokenOrder, TypedEvent, TypedWatch, VERSIONS_PREFIX, Version, VersionMatch, WatchOptions, Webhooks, Write, WriteOptions, bootstrap_token_end, check_continue_age, continue_now, forget_secret_tokens, from_object, object_key, parse_resource_version, remember_secret_token, request_step, requested_uid, selector_text, to_object}; };
#[rustfmt::skip]
const _: () = { use phalanx::rootless::{PodHost, enter, ids, is_rootless, run_if_invoked}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::{AppArmor, BlockVolume, Container, ContainerSpec, DeviceNode, EXEC_OUTPUT_BYTES_MAX, ExecRequest, ExecResult, ExitStatus, IdRange, ImageFiles, Images, Input, Isolation, Mount, NfsMount, Output, Privileges, ProcessUser, Propagation, Resources, Runtime, RuntimeError, Runtimes, SHIM_KILLED, SIGKILL_EXIT_CODE, START_ERROR_EXIT_CODE, Sandbox, SandboxSpec, Seccomp, Session, SessionControl, Stats, TerminalSize, Tmpfs, User, added, attach, container_log, env_text, oci, proc, process, rfc3339, seen_end, shim, signal, sim, spdy, task, terminal}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::added::{AddedRuntime, add, runtime}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::attach::{CLIENT_WAITING_BYTES_MAX, Channel, FRAME_BYTES_MAX, Fanout, Frame, Frames, SESSION_LOST, STDIN_WAITING_BYTES_MAX, Stdin, put, session}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::container_log::{FILES_MAX, FILE_BYTES_MAX, LINE_BYTES_MAX, Lines, LogFile, Rotation, Stream, compress, open, record_time, rotated}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::env_text::{bytes, lossy, os, text}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::oci::{Feature, MASKED, OciRuntime, Privileges, READ_ONLY, WRITABLE_LAYER, cgroup, kill_node_sandboxes, mount_volume, remove_leftovers}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::oci::cgroup::{Cgroup, expect_moves}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::proc::{NS_PER_TICK, Stat, Used, arguments, began_s, boot_id, children, is_alive, may_act, mounts, open_files, processes, resident_bytes, stat, used_below, used_from}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::process::{ProcessRuntime, exec, is_held, kill_node_processes, procfs, protocol, shim}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::process::exec::{EXEC_COMMAND, exec_main, find, in_own_session, open}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::process::protocol::{ATTACHED_MAX, Answer, CLIENTS_MAX, REQUEST_BYTES_MAX, Request, STATE_FILE, Started, State}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::process::shim::{SHIM_COMMAND, run_shim_if_invoked, shim_main}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::shim::{bound, files, has_missed_call, prepare, run_shim_if_invoked}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::shim::bound::{Bound, LeaseFile}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::shim::files::{EXIT_FILE, LOCK_FILE, PRIVATE_FILE, SHIM_ERROR_FILE, SOCKET_FILE, SPEC_FILE, TERMINATION_LOG_FILE, read_json, read_spec, write_json, write_spec}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::signal::{SIGTERM, hear_all, number, send}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::sim::{SimRuntime}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::spdy::{CANCEL, Decoder, Encoder, FRAME_BYTES_MAX, Frame, HEADERS_BYTES_MAX, Headers, REFUSED_STREAM, SpdyError}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::task::{TaskContext, TaskRegistry, TaskRuntime}; };
#[rustfmt::skip]
const _: () = { use phalanx::runtime::terminal::{Screen, open, resize, set_nonblocking, streams}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::{actor, budgets, core, crowd, devices, fit, gangs, needs, peers, plugins, preemption, profiles, queue, ranking, remedies, requests, state, volumes}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::actor::{Objects, SCHEDULER_NAME, Scheduler, SchedulerDeps, Subscribe, Writing, scheduler_child}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::budgets::{Budgets, Spent}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::core::{Buffers, Eased, NodeIndex, Snapshot, Verdicts}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::crowd::{Crowd, Even, Refusal, SortId, View}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::devices::{DeviceNeeds, DeviceView, Grant, News, Place}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::fit::{Causes, Unschedulable}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::gangs::{GANG, GANG_SIZE, GangId, GangWaits, Gangs, Places}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::{Bearing, Event, Filter, PLUGINS, Plugin, Remedy, Rules, Say, Score, Sort, balanced_allocation, choice, dynamic_resources, image_locality, inter_pod_affinity, needs, node_affinity, node_ports, node_resources, node_unschedulable, readiness, runtime_class, spread, taint_toleration, volume_affinity, volume_limits, volume_restrictions}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::balanced_allocation::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::choice::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::dynamic_resources::{PLUGIN, has_claims, noted}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::image_locality::{Images, PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::inter_pod_affinity::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::needs::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::node_affinity::{PLUGIN, asked}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::node_ports::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::node_resources::{PLUGIN, asked, has_room}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::node_unschedulable::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::readiness::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::runtime_class::{PLUGIN, Runtimes}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::spread::{Groups, PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::taint_toleration::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::volume_affinity::{PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::volume_limits::{Limits, PLUGIN}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::plugins::volume_restrictions::{PLUGIN, Users}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::preemption::{Fruitless, Preemption, Promises, Victim}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::profiles::{CONFIG, CONFIG_KEY, CONFIG_NAMESPACE, Choice, Offer, Profile, Profiles, SCHEDULER_NAME, read}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::queue::{BACKOFF_INITIAL_MS, BACKOFF_MAX_MS, FLUSH_AFTER_MS, Queue, Uid}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::ranking::{Ranking, mixed}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::remedies::{is_tied}; };
#[rustfmt::skip]
const _: () = { use phalanx::scheduler::state::{Eased, NodeFacts, NodeIndex, Room, Snapshot, Special, ZONE_LABEL}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::{ADMIN_GROUP, ADMIN_USER, Authority, AuthorityError, ClientIdentity, FileError, GivenCertificate, Haste, IssuedCertificate, JoinToken, Kubeconfig, NODE_CERT_DAYS, NodeRequest, Roots, TOKEN_TTL_HOURS_DEFAULT, TokenError, TokenRecord, TokenRole, account_keys, at_rest, aws, certificate_life, certificate_window, certificates, ended_advice, fingerprint, join, key_of_request, kubeconfig_renewed_by, kubeconfig_with, last_beginning_s, node_user, read_to_string, render_kubeconfig, renewal, renewed_kubeconfig, sealed, service_account, subject_of_request, write_atomic, write_secret}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::account_keys::{AccountKeys, EARLIER_KEYS_MAX}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::at_rest::{EncryptionFile, KEY_BYTES, KeyError, KeySource}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::aws::{AwsKeys, AwsRequest, checksum, encoded_path, encoded_query}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::join::{CLOCK_SKEW_MAX_S, JOIN_PATH, JoinError, JoinRequest, JoinResponse, MemberRecord, Returning, answers, check_clock, join, join_by}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::renewal::{Clock, Life, RENEW_AFTER, RootStep, Stage, known_for_long_s, now_s, root_step, signing, system_clock}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::sealed::{is_sealed, open, seal}; };
#[rustfmt::skip]
const _: () = { use phalanx::security::service_account::{AccountKey, AccountTokenError, ISSUER, NamedUid, SecretClaims, TokenClaims, TokenSubject, mark_of}; };
#[rustfmt::skip]
const _: () = { use phalanx::store::{Compare, Consistency, ElectionTimings, Encryption, HistoryLimits, KEY_BYTES_MAX, KeyValue, LAST_RESERVE_BYTES, Leadership, Member, MemoryNetwork, Op, OpResponse, Peer, QuicTransport, RESERVE_BYTES, ROUND_TRIP_MS_MAX, RaftService, RaftTransport, RangeRequest, RangeResult, Remains, ReplicatedStore, Revision, Role, SECRET_KEY_BYTES, SecretKey, ServerId, SnapshotBody, StartError, Store, StoreConfig, StoreCopy, StoreError, StoreFaults, StoreStatus, TXN_BYTES_MAX, TXN_OPS_MAX, TransportError, Txn, TxnResult, WITNESS_IDS, Watch, WatchBatch, WatchError, WatchEvent, WatchEventKind, Witness, chance_from, free_bytes, is_witness, prefix_end, store_of_one, sync_time}; };
#[rustfmt::skip]
const _: () = { use phalanx_actors::{Actor, ActorInfo, ActorType, AnyRef, ArbiterInfo, AskError, AutoShutdown, Backoff, BuildError, ChildCount, ChildError, ChildInfo, ChildSpec, Ctx, Current, Down, Exit, ExitWatch, GROUP_EVENTS, Grant, Group, GroupEvent, GroupInfo, GroupWatch, Handler, JoinError, Kind, LAST_EXITS, Later, Lease, LeaseError, MAILBOX_MAX_MESSAGES, MAILBOX_MESSAGES, MESSAGE_SPANS, MESSAGE_TYPES, Member, Membership, Message, MessageInfo, MessageTo, MonitorRef, Named, OTHER_MESSAGES, Observer, Overdue, Overflow, PastExit, Pid, Placement, Proxy, RESTART_INTENSITY, RESTART_PERIOD_MS, Receive, Recipient, Ref, Rejected, Replier, Reply, Restart, SINGLETON_ANSWER_MS, SINGLETON_MARGIN_MS, SINGLETON_RETRY_MS, SINGLETON_STOP_MS, STEP_SPANS, STUCK_THREADS, SendError, Shutdown, Singleton, SingletonSettings, SingletonState, SingletonStatus, StandDown, StandIn, StartError, State, Step, Strategy, SupervisorRef, SupervisorSpec, System, SystemBuilder, TRACEPARENT_LEN, TREE_EVENTS, TaskRef, TimerRef, Trace, TraceError, TreeEvent, WORKER_SHUTDOWN_MS, Watch, docs, testkit}; };
#[rustfmt::skip]
const _: () = { use phalanx_actors::docs::{compile_errors, runtime_semantics}; };
#[rustfmt::skip]
const _: () = { use phalanx_actors::testkit::{EXPECT_MS, Failure, JOURNAL_LINES, Journal, PROBE_SEEN, Probe, Recorder, SEED_VARIABLE, SIMULATED_LIMIT_S, Seen, Sim, Simulation, expect_exit, explore, first_failure, simulate}; };
#[rustfmt::skip]
const _: () = { use phalanx_transport::{ALPN, AskError, AsyncUdpSocket, AttachError, Direction, Down, Exit, Faults, Fingerprint, Identity, IdentityError, IdentityEvent, Limits, LossReason, MAX_FRAME_BYTES, Monitor, Network, NoFingerprint, NodeName, PROTOCOL_VERSION, Peer, PeerEvent, PeerInfo, PeerState, Protocol, RecvStream, Refusal, Rejected, Remote, RemoteActor, RemoteAddress, RemoteNamed, RemoteRef, Revoked, SendError, SendStream, SpreadError, StartError, Target, TimeProvider, Timings, Transport, TransportConfig, UdpNetwork, UdpPoller, server_name, udp}; };

// An import checks neither methods nor signatures.
const _: () = {
    use phalanx::control::endpoint::LeaseEndpoint;
    use phalanx::control::renewal::Renewal;
    use phalanx::k8s_openapi::api::core::v1::Pod;

    let _: fn(&LeaseEndpoint, bool) = LeaseEndpoint::await_leader;
    let _: fn(&mut Renewal, bool) = Renewal::await_leader;
    let _: fn(&Pod, bool, jiff::Timestamp) -> Option<Pod> = phalanx::controllers::nodes::core::judged;
};

// A private field can remove an auto trait.
const _: () = {
    const fn is_unwind_safe<T: std::panic::UnwindSafe + std::panic::RefUnwindSafe>() {}

    is_unwind_safe::<phalanx::runtime::oci::OciRuntime>();
    is_unwind_safe::<phalanx::runtime::process::ProcessRuntime>();
};
