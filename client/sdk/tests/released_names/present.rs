//! Fails to compile if `yard_present` loses a public name that an earlier release had.

mod root {
    use yard_present::{output, problems, text, view};
}

mod output {
    use yard_present::output::{
        API_VERSION, Column, Format, Item, Listing, Row, Tone, column, render_one, yaml,
    };

    methods! { Column: wide, right, cause, title, is_wide, is_right, display }
    variants! { Format: Table, Wide, Json, Jsonl, Yaml, Csv, Name }
    fields! { Item: kind, row, text }
    methods! { Item: to_json, new, render }
    fields! { Listing: kind, columns, rows }
    methods! { Listing: to_json, render }
    fields! { Row: cells, value, name, tones }
    variants! { Tone: Plain, Good, Busy, Bad, Dim }
}

mod problems {
    use yard_present::problems::{Problem, from_parser, from_server, render};

    fields! { Problem: code, line, column, flag, field, value, message, nearest, fix }
}

mod text {
    use yard_present::text::{
        NONE, assignment_state, attempt_state, bars, bytes, capacity, capacity_order, cause,
        cause_code, condition_kind, cost, count, cpus, duration, exit_kind, fault, gpus, harmless,
        isolation, job_state, loss_wait, lost_reason, machine_reason, machine_state, member_role,
        moment, node_condition, node_state, notice_kind, object_kind, prepare_step, price,
        provider_error_kind, quoted, reason, role, running_jobs, setup_stage, signal_name, span,
        start_basis, task_state, whose_fault, word,
    };
}

mod view {
    use yard_present::view::{
        access, admin, amounts, cause, chart, cluster, constraint, diff, doctor, escapes, event,
        explain, facts, failure, file, file_servers, history, images, isolation, job, job_details,
        lines, lines_of, machine, managed_pool, metrics, node, old_agents, output_warnings,
        outputs, pool_check, pool_wait, progress, quota, references, replication, results,
        scheduling, search, service, setup, stamp, start, state, submission, timeline, top,
        unsatisfiable, utilization, vm, volume,
    };
}

mod view_access {
    use yard_present::view::access::{
        DEFAULT_WORKSPACE, choose_workspace, cluster_wide_note, default_workspace, listed,
        missing_account_warning, role_in, roles_line, shared_account_warning, warnings,
    };
}

mod view_admin {
    use yard_present::view::admin::{
        ContextSummary, capacity_line, contexts, pools, queues, secrets, settings, token, users,
        volumes, workspaces,
    };

    fields! { ContextSummary: name, current, addresses }
}

mod view_chart {
    use yard_present::view::chart::{COLORS, Size, render};

    fields! { Size: columns, rows }
}

mod view_cluster {
    use yard_present::view::cluster::{
        cluster, cluster_with_data, highest_level, members, quorum_alarm,
    };
}

mod view_constraint {
    use yard_present::view::constraint::{
        CapabilityCause, MissingCapability, avoided, change, describe, exceeds_whole_quota,
        missing, missing_capability, repair, text,
    };

    variants! { CapabilityCause: UnknownToAgent, Prerequisite, Volume }
    fields! { MissingCapability: name, nodes, cause, is_everywhere }
}

mod view_diff {
    use yard_present::view::diff::{Difference, Side, compare, listing, patches};

    fields! { Difference: field, values, patch }
    methods! { Difference: of_file }
    fields! { Side: label, details, task, values, packages }
}

mod view_doctor {
    use yard_present::view::doctor::{
        EXPIRY_MS, Finding, expiry, finding, lease_notes, of_alarm, of_cluster, of_cordons,
        of_detours, of_health, of_members, of_shortages, render,
    };

    fields! { Finding: problem, fix }
}

mod view_escapes {
    use yard_present::view::escapes::Escapes;

    methods! { Escapes: filter }
}

mod view_event {
    use yard_present::view::event::item;
}

mod view_explain {
    use yard_present::view::explain::{details, render, step, value};
}

mod view_failure {
    use yard_present::view::failure::{
        Cancellation, Dependency, Failure, Next, PoolImage, Program,
    };

    variants! { Cancellation: TooManyFailures, Requested }
    fields! { Cancellation::TooManyFailures: failures, max }
    fields! { Cancellation::Requested: by, reason }
    variants! { Dependency: Hidden, Visible }
    fields! { Dependency::Visible: name, state, needs_success }
    fields! {
        Failure: cause, task, earlier_attempt, owner, next, has_image, old_image_agent, pool_image,
        networks, program, time_limit_ms, limits, cancellation, dependency
    }
    methods! { Failure: fact, old_agent_note, hint }
    variants! { Next: Nothing, Retry, Move }
    fields! { PoolImage: pool, reference }
    variants! { Program: Launcher, Command }
}

mod view_file {
    use yard_present::view::file::{listing, roots};
}

mod view_file_servers {
    use yard_present::view::file_servers::{describe, listing};
}

mod view_history {
    use yard_present::view::history::{Run, audit, experiments, runs, usage, usage_notes};

    fields! { Run: job, task, parameters }
}

mod view_images {
    use yard_present::view::images::{list, pool_warnings, progress};
}

mod view_isolation {
    use yard_present::view::isolation::{bound, of_pool, unheard, unheard_value};
}

mod view_job {
    use yard_present::view::job::{
        age, attempt, attempts, code, code_value, counts, describe, explained, hide_confidential,
        left, listing, on, row, summary, tasks, value, why,
    };
}

mod view_job_details {
    use yard_present::view::job_details::{adjusted, item};
}

mod view_lines {
    use yard_present::view::lines::{Lines, Style};

    methods! { Lines: new, take, end, hide, show }
    fields! { Style: tags, times, columns }
}

mod view_machine {
    use yard_present::view::machine::{describe, late_value, preparing_value, stuck_value, value};
}

mod view_managed_pool {
    use yard_present::view::managed_pool::{
        circuit_breaker, count, describe, error, machines, no_provider, obstacles, shapes, size,
    };
}

mod view_metrics {
    use yard_present::view::metrics::{
        COLUMNS_MAX, COLUMNS_SHOWN, add_brief_columns, add_columns, add_json, brief, names, number,
        points, progress, sort, warnings,
    };
}

mod view_node {
    use yard_present::view::node::{describe, details, listing, shortage, value};
}

mod view_old_agents {
    use yard_present::view::old_agents::findings;
}

mod view_output_warnings {
    use yard_present::view::output_warnings::{render, value};
}

mod view_outputs {
    use yard_present::view::outputs::{render, value};
}

mod view_pool_check {
    use yard_present::view::pool_check::listing;
}

mod view_pool_wait {
    use yard_present::view::pool_wait::{brief, cause, describe, warning};
}

mod view_progress {
    use yard_present::view::progress::{result, summary, warnings};
}

mod view_quota {
    use yard_present::view::quota::{cell, details, line};
}

mod view_references {
    use yard_present::view::references::warnings;
}

mod view_replication {
    use yard_present::view::replication::{affected_text, findings, only_on_node, progress};
}

mod view_results {
    use yard_present::view::results::{listing, parameters};
}

mod view_scheduling {
    use yard_present::view::scheduling::{
        policy_lines, reservation_warnings, reservations, settings, shares,
    };
}

mod view_search {
    use yard_present::view::search::{
        best, best_line, decision, leaderboard, listing, parameters, state, update,
    };
}

mod view_service {
    use yard_present::view::service::{listing, token, unknown_machines};
}

mod view_setup {
    use yard_present::view::setup::{cell, describe, node_line, node_value, value};
}

mod view_start {
    use yard_present::view::start::{plan, shorter_limit};
}

mod view_state {
    use yard_present::view::state::has_ended;
}

mod view_submission {
    use yard_present::view::submission::{dry_run, retried, submitted, warning};
}

mod view_timeline {
    use yard_present::view::timeline::{ATTEMPTS_SHOWN, attempts, render, value};
}

mod view_top {
    use yard_present::view::top::listing;
}

mod view_unsatisfiable {
    use yard_present::view::unsatisfiable::{from_explanation, too_few_nodes};
}

mod view_utilization {
    use yard_present::view::utilization::add;
}

mod view_vm {
    use yard_present::view::vm::{
        details, is_kept, is_leaving, jobs, kept, listing, provider_error, reason, unsaved, value,
    };
}

mod view_volume {
    use yard_present::view::volume::{details, rotation_notes, users};
}
