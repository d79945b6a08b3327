//! Validation rules that involve several fields of a job: conflicts and requirements.
//!
//! A rule checks values, never whether a field is explicitly written. Otherwise a valid job could
//! become invalid in its stored form, which omits default values. A rule also never reports a
//! problem that is only a consequence of another field's problem.

use super::batch;
use super::gang::{Nodes, Resources};
use super::interpreter;
use super::job::{JobFields, REGROW_AFTER_DEFAULT};
use super::lints;
use super::nested;
use super::placeholder::{
    INPUT_PREFIX, OUTPUT_PREFIX, PARAM_PREFIX, Piece, check_placeholders, pieces,
};
use super::policy::check_not_zero;
use super::problem::Issue;
use super::roles;
use super::run::{Command, DEFAULT_SHELL, Launch};
use super::scalar::Auto;
use super::storage::{is_at_or_below, normalize_path};
use super::text::{Ident, Text};
use super::tree::{Location, Node, Value};
use super::walk::{MapView, Walk};
use crate::ErrorCode;
use crate::gpu::GpuQuantity;
use crate::limits::{ANNOTATIONS_BYTES_MAX, GANG_NODES_MAX};

/// Checks the rules for one job, and reports their problems to `walk`.
struct RuleChecker<'job, 'tree> {
    job: &'job JobFields,
    /// The top-level mapping from which `job` was read.
    map: &'job MapView<'tree>,
    /// The traversal of the job file, which tracks the current field and collects the problems.
    walk: &'job mut Walk,
}

pub(crate) fn check_job(job: &JobFields, map: &MapView<'_>, walk: &mut Walk) {
    let mut checker = RuleChecker { job, map, walk };
    checker.check_has_command();
    checker.check_roles_and_alternatives();
    checker.check_gang_size();
    checker.check_fractional_gpus();
    checker.check_launcher();
    checker.check_command_placeholders();
    checker.check_shell();
    checker.check_array_and_sweep();
    checker.check_search();
    checker.check_batch();
    checker.check_variable_names();
    checker.check_python_and_workdir();
    checker.check_mounts_do_not_overlap();
    checker.check_relative_inputs();
    checker.check_checkpoint_path();
    checker.check_durations();
    checker.check_auto_resume();
    checker.check_annotations();
    roles::check_roles(job, map, walk);
    nested::check_nested_launchers(job, map, walk);
    lints::lint_job(job, map, walk);
}

impl<'tree> RuleChecker<'_, 'tree> {
    /// The location of a top-level field, or of the whole job if the field is absent.
    fn field_location(&self, key: &str) -> &'tree Location {
        self.map.get(key).map_or(self.map.location, |node| &node.at)
    }

    /// Reports a conflict at a top-level field.
    fn report_conflict(&mut self, key: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.report(key, Issue::new(ErrorCode::Conflict, message, fix));
    }

    /// Reports a problem at a top-level field. An [`Issue`] is a problem without its field and
    /// location.
    fn report(&mut self, key: &str, issue: Issue) {
        let location = self.field_location(key);
        let value = self.map.get(key).map_or(String::new(), Node::short_description);
        self.walk.within(key, |walk| walk.report(location, value, issue));
    }

    /// Whether no problem was reported for this top-level field or its subfields. An invalid field
    /// is replaced by its default, so rules must not draw conclusions from its value.
    fn is_field_valid(&self, key: &str) -> bool {
        self.walk.problems.list().iter().all(|problem| {
            let suffix = problem.field.strip_prefix(key);
            !suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with(['.', '[']))
        })
    }

    /// Checks that a job with `checkpoint.path` has a private directory, to which a snapshot can be
    /// restored without overwriting the user's own files.
    fn check_checkpoint_path(&mut self) {
        let job = self.job;
        if job.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.has_snapshots())
            && job.code.is_none()
            && job.image.is_none()
            && ["code", "image"].iter().all(|key| self.is_field_valid(key))
        {
            let message = "path must be in the job's own copy of its code or image, and the job \
                           has neither";
            let fix = "add code: .; or, for a directory on shared storage, set checkpoint.dir";
            self.report_conflict("checkpoint", message, fix);
        }
    }

    fn check_has_command(&mut self) {
        let has_no_command = self.job.command.is_none() && self.job.roles.is_empty();
        // A misnamed command, such as `run: python3 train.py`, was already reported as an unknown
        // field.
        let is_command_misnamed = self.walk.problems.list().iter().any(|problem| {
            problem.error_code() == Some(ErrorCode::UnknownField)
                && problem.nearest.as_deref() == Some("command")
        });
        if has_no_command
            && !is_command_misnamed
            && self.is_field_valid("command")
            && self.is_field_valid("roles")
        {
            let fix = "add command: python3 train.py";
            let issue = Issue::new(ErrorCode::FieldMissing, "the job has nothing to run", fix);
            self.report("command", issue);
        }
    }

    /// `roles` replaces the top-level fields that describe the gang, whereas `any_of` lists
    /// alternatives to them.
    fn check_roles_and_alternatives(&mut self) {
        let job = self.job;
        let has_non_default_nodes = job.nodes != Nodes::ONE;
        let has_non_default_resources = job.resources != Resources::defaults();
        let gang_fields = [
            ("nodes", has_non_default_nodes),
            ("resources", has_non_default_resources),
            ("ranks_per_node", job.ranks_per_node != Auto::Auto),
            ("command", job.command.is_some()),
            ("any_of", !job.any_of.is_empty()),
        ];
        for (key, _) in
            gang_fields.into_iter().filter(|(_, is_set)| *is_set && !job.roles.is_empty())
        {
            let fix = format!("put {key} into the roles, or remove the roles");
            self.report_conflict(key, format!("{key} cannot be combined with roles"), fix);
        }
        // The first choice is the top-level `nodes` and `resources`. Without them, it would be the
        // defaults: one node and no GPU.
        let is_set_or_invalid = |key: &str, is_set: bool| is_set || !self.is_field_valid(key);
        let has_first_choice = is_set_or_invalid("nodes", has_non_default_nodes)
            || is_set_or_invalid("resources", has_non_default_resources);
        if !job.any_of.is_empty() && job.roles.is_empty() && !has_first_choice {
            let message = "any_of lists alternatives, but the job has no first choice";
            let fix = "write nodes and resources of the first choice at the top";
            let issue = Issue::new(ErrorCode::FieldMissing, message, fix);
            self.report("any_of", issue);
        }
        let mut names: Vec<&str> = self.job.roles.iter().map(|role| role.name.as_str()).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            let message = format!("two roles are named {}", pair[0]);
            self.report_conflict("roles", message, "give each its own name");
        }
    }

    fn check_annotations(&mut self) {
        let texts = self.job.annotations.values();
        let bytes: usize = texts.map(|text| text.as_str().len()).sum();
        if bytes > ANNOTATIONS_BYTES_MAX {
            let message = format!("{bytes} bytes in total; the limit is {ANNOTATIONS_BYTES_MAX}");
            self.report_conflict("annotations", message, "shorten them");
        }
    }

    fn check_auto_resume(&mut self) {
        if self.job.auto_resume == Some(true) && self.job.retry.infra.get() == 0 {
            let message = "retry allows no restart after a node failure";
            self.report_conflict("auto_resume", message, "leave out retry, or raise retry.infra");
        }
    }

    fn check_gang_size(&mut self) {
        let job = self.job;
        if job.roles.iter().any(|role| role.nodes.is_elastic()) {
            let fix = "write a fixed number of nodes in every role";
            self.report_conflict("roles", "a gang of several roles cannot change its size", fix);
        }
        let role_node_count: u64 = job.roles.iter().map(|role| u64::from(role.nodes.max())).sum();
        let node_ranges = || {
            std::iter::once(job.nodes).chain(job.any_of.iter().map(|alternative| alternative.nodes))
        };
        let node_count_max =
            node_ranges().map(Nodes::max).max().map_or(0, u64::from).max(role_node_count);
        let node_count_with_spares = node_count_max + u64::from(job.spares.get());
        if node_count_with_spares > GANG_NODES_MAX.into() {
            let message = format!(
                "{node_count_with_spares} nodes with spares, at most {GANG_NODES_MAX} are allowed"
            );
            let key = if role_node_count > 0 { "roles" } else { "spares" };
            self.report(
                key,
                Issue::new(ErrorCode::OutOfRange, message, "request fewer nodes or spares"),
            );
        }
        let is_elastic = job.nodes.is_elastic()
            || job.any_of.iter().any(|alternative| alternative.nodes.is_elastic());
        if !job.any_of.is_empty() && (is_elastic || job.spares.get() > 0) {
            let fix = "write a fixed number of nodes in each alternative, and no spares";
            self.report_conflict(
                "any_of",
                "any_of cannot be combined with node ranges or spares",
                fix,
            );
        }
        if job.regrow_after != REGROW_AFTER_DEFAULT && !is_elastic {
            let fix = "write nodes as a range such as 4..16, or leave regrow_after out";
            self.report_conflict("regrow_after", "regrow_after applies only to elastic jobs", fix);
        }
        if job.regrow_after.ms() > crate::limits::REGROW_AFTER_MS_MAX {
            let message = format!("{}, at most 1h is allowed", job.regrow_after);
            let fix = "write 1h or less: the surviving nodes are idle for that long";
            self.report("regrow_after", Issue::new(ErrorCode::OutOfRange, message, fix));
        }
        let allowed_node_count = job.place.only_nodes.len() as u64;
        let node_count_min =
            node_ranges().map(Nodes::min).min().map_or(0, u64::from).max(role_node_count);
        let node_count_min = node_count_min + u64::from(job.spares.get());
        if allowed_node_count > 0 && allowed_node_count < node_count_min {
            let message = format!(
                "the job needs {node_count_min} nodes, and only {allowed_node_count} may be used"
            );
            self.report_conflict("place", message, "name more nodes in only_nodes");
        }
    }

    /// A fractional GPU is part of one device, so it requires a single-node job without roles.
    fn check_fractional_gpus(&mut self) {
        let job = self.job;
        let is_fractional =
            |resources: &Resources| matches!(resources.gpus.count, GpuQuantity::Part(_));
        let is_fractional_on_several_nodes =
            |nodes: Nodes, resources: &Resources| is_fractional(resources) && nodes.max() > 1;
        let message = "a fractional GPU requires a single-node job";
        let fix = "write nodes: 1, or whole GPUs";
        if is_fractional_on_several_nodes(job.nodes, &job.resources) {
            self.report_conflict("resources", message, fix);
        }
        if job.any_of.iter().any(|alternative| {
            is_fractional_on_several_nodes(alternative.nodes, &alternative.resources)
        }) {
            self.report_conflict("any_of", message, fix);
        }
        if job.roles.iter().any(|role| is_fractional(&role.resources)) {
            let fix = "write whole GPUs in roles";
            self.report_conflict("roles", "a fractional GPU requires a single-node job", fix);
        }
    }

    fn check_launcher(&mut self) {
        let job = self.job;
        let supported_options = job.launch.options();
        for option in job.launch_options.specified_names() {
            if supported_options.contains(&option) {
                continue;
            }
            let message = format!("launch {} does not support the option {option}", job.launch);
            let fix = match supported_options {
                [] => "leave launch_options out, or choose another launcher".to_string(),
                _ => format!("use one of its options: {}", supported_options.join(", ")),
            };
            if self.is_field_valid("launch") {
                self.report_conflict("launch_options", message, fix);
            }
        }
        if job.launch == Launch::Steps && job.container_image().is_some() {
            let message = "launch steps runs the command on the node, and not in an image";
            self.report_conflict(
                "image",
                message,
                "pass the image to each step: yard step --image",
            );
        }
        if (job.launch.runs_command_once() || job.launch == Launch::Ray)
            && job.ranks_per_node.fixed().is_some_and(|ranks| ranks.get() > 1)
        {
            let message =
                format!("launch {} starts the command once, on the first node", job.launch);
            self.report_conflict(
                "ranks_per_node",
                message,
                "leave ranks_per_node out, or use plain",
            );
        }
    }

    /// Checks the placeholders in every command that is a list of arguments.
    fn check_command_placeholders(&mut self) {
        /// Arguments, each with its index in the list in which the user wrote it.
        type IndexedArgs = Vec<(usize, Text)>;

        let job = self.job;
        let is_declared = |name: &str| self.declares_variable(name);
        // Returns the arguments from `first_index` on. Inline code, such as the argument of `python
        // -c`, is left out, because placeholders are not replaced in it.
        let expandable_args = |args: &[Text], first_index: usize| -> IndexedArgs {
            let texts: Vec<&str> = args.iter().map(|arg| arg.as_str()).collect();
            // Earlier versions did not check the operand after `gawk -eCODE`. Their stored jobs
            // must remain readable, so none of this command's arguments is checked.
            if self.walk.is_stored_job && interpreter::has_attached_awk_code(&texts) {
                return Vec::new();
            }
            // `code.at` is the index of the argument that holds the code.
            let code_indexes: Vec<usize> =
                interpreter::find_inline_code(&texts).iter().map(|code| code.at).collect();
            let is_inline_code = |index: usize| code_indexes.contains(&index);
            let args = args.iter().cloned().enumerate().skip(first_index);
            args.filter(|(index, _)| !is_inline_code(*index))
                .map(|(index, arg)| (index - first_index, arg))
                .collect()
        };
        let args_of = |command: &Command| match command {
            Command::Exec(args) => expandable_args(args, 0),
            Command::Shell(_) => Vec::new(),
        };
        // Each entry has the top-level key, the index of the role if any, and the arguments.
        let mut arg_lists: Vec<(&str, Option<usize>, IndexedArgs)> = Vec::new();
        for (key, command) in [("command", &job.command), ("prepare", &job.prepare)] {
            arg_lists.extend(command.iter().map(|command| (key, None, args_of(command))));
        }
        let roles = job.roles.iter().enumerate();
        arg_lists.extend(roles.map(|(index, role)| ("roles", Some(index), args_of(&role.command))));
        if let Some(Command::Exec(command_args)) = &job.command {
            let all_args: Vec<Text> = command_args.iter().chain(&job.args).cloned().collect();
            arg_lists.push(("args", None, expandable_args(&all_args, command_args.len())));
        }
        let mut issues = Vec::new();
        for (key, role_index, args) in arg_lists {
            for (index, arg) in args {
                let result = check_placeholders(arg.as_str(), &is_declared);
                if let Some(issue) =
                    result.err().or_else(|| self.first_unset_placeholder_issue(key, arg.as_str()))
                {
                    issues.push((key, role_index, index, issue));
                }
            }
        }
        for (key, role_index, index, issue) in issues {
            let args_node = match role_index {
                None => self.map.get(key),
                Some(role_index) => {
                    let role = self.map.get(key).and_then(|roles| roles.item(role_index));
                    role.and_then(|role| role.get("command"))
                }
            };
            let item = args_node.and_then(|args_node| args_node.item(index)).or(args_node);
            let location = item.map_or(self.map.location, |node| &node.at);
            let value = item.map_or(String::new(), Node::short_description);
            let field = match role_index {
                None => format!("{key}[{index}]"),
                Some(role_index) => format!("roles[{role_index}].command[{index}]"),
            };
            self.walk.within(&field, |walk| walk.report(location, value, issue));
        }
    }

    /// Checks that the program in `shell` is an absolute path, and that `shell` is set only if a
    /// command would use it.
    fn check_shell(&mut self) {
        let job = self.job;
        let is_exec = |command: &Command| matches!(command, Command::Exec(_));
        let is_exec_command = job.command.as_ref().is_some_and(is_exec);
        if job.shell_command() != DEFAULT_SHELL
            && is_exec_command
            && job.prepare.as_ref().is_none_or(is_exec)
        {
            let message = "a command that is a list runs without a shell";
            self.report_conflict(
                "shell",
                message,
                "leave shell out, or write the command as a line",
            );
        }
        match job.shell_command().first() {
            Some(shell) if shell.starts_with('/') => {}
            program => {
                let name = program.unwrap_or(&"bash");
                let fix = format!("write for example [/bin/{name}, -c]");
                let message = "the shell's path must be absolute";
                self.report("shell", Issue::new(ErrorCode::BadPath, message, fix));
            }
        }
    }

    /// The issue of the first placeholder in `arg` that can never have a value in the field `key`.
    fn first_unset_placeholder_issue(&self, key: &str, arg: &str) -> Option<Issue> {
        pieces(arg).find_map(|piece| match piece {
            Piece::Placeholder(name) => self.unset_placeholder_issue(key, name),
            Piece::Text(_) => None,
        })
    }

    /// The issue of the placeholder `name`, if it can never have a value in the field `key`.
    fn unset_placeholder_issue(&self, key: &str, name: &str) -> Option<Issue> {
        let job = self.job;
        let unset_issue = |reason: &str, fix: &str| {
            let message = format!("{name} has no value here: {reason}");
            Some(Issue::new(ErrorCode::BadPlaceholder, message, fix))
        };
        match name {
            "YARD_RANK" | "YARD_LOCAL_RANK" if key == "prepare" => {
                unset_issue("prepare runs once per node, not per rank", "use ${YARD_NODE_RANK}")
            }
            "YARD_RANK" | "YARD_LOCAL_RANK" if job.launch.uses_mpi() => unset_issue(
                &format!("launch {} has one command for all ranks", job.launch),
                "write the command as a line, where the shell of each rank replaces it",
            ),
            "YARD_CODE_DIR" | "YARD_GIT_REVISION"
                if job.code.is_none() && self.is_field_valid("code") =>
            {
                unset_issue("the job uploads no code", "add code: .")
            }
            "YARD_CHECKPOINT_DIR"
            | "YARD_RESUME_FROM"
            | "YARD_RESUME_STEP"
            | "YARD_RESUME_PREVIOUS"
            | "YARD_RESUME_PREVIOUS_STEP"
            | "YARD_CHECKPOINT_REQUEST"
                if job.checkpoint.is_none() && self.is_field_valid("checkpoint") =>
            {
                unset_issue(
                    "the job has no checkpoints",
                    "add checkpoint: {format: FORMAT}, or {mode: published}",
                )
            }
            _ => None,
        }
    }

    /// Whether `name` is the environment variable of one of the job's parameters, inputs or
    /// outputs. Uses the job file's syntax tree and not the parsed job, so that an invalid input is
    /// not also reported as an unknown placeholder. For the same reason, an invalid `search` counts
    /// as declaring every parameter.
    fn declares_variable(&self, name: &str) -> bool {
        let field_has_id =
            |key: &str, uppercase_id: &str| match self.map.get(key).map(|node| &node.value) {
                Some(Value::Map(entries)) => {
                    entries.iter().any(|(entry_key, _)| id_matches(&entry_key.text, uppercase_id))
                }
                Some(Value::List(items)) => items.iter().any(|item| match &item.value {
                    Value::Scalar(text, _) => text.eq_ignore_ascii_case(uppercase_id),
                    Value::List(_) | Value::Map(_) => false,
                }),
                Some(Value::Scalar(ids, _)) => {
                    ids.split(',').any(|id| id_matches(id.trim(), uppercase_id))
                }
                None => false,
            };
        let is_uppercase = !name.bytes().any(|byte| byte.is_ascii_lowercase());
        let is_declared = if let Some(param) = name.strip_prefix(PARAM_PREFIX) {
            let rows_node = self.map.get("array").and_then(|array| array.get("each"));
            // A parameter file may define any parameter. Inline rows all have the same keys.
            let is_in_rows = match rows_node.map(|node| &node.value) {
                Some(Value::List(rows)) => {
                    rows.first().is_some_and(|row| has_matching_key(row, param))
                }
                Some(Value::Scalar(..)) => true,
                Some(Value::Map(_)) | None => false,
            };
            let mut search_params = self.job.search.iter().flat_map(|search| search.params.iter());
            is_in_rows
                || field_has_id("sweep", param)
                || search_params.any(|search_param| search_param.variable.upper() == param)
                || !self.is_field_valid("search")
        } else if let Some(input) = name.strip_prefix(INPUT_PREFIX) {
            field_has_id("inputs", input)
        } else {
            name.strip_prefix(OUTPUT_PREFIX).is_some_and(|output| field_has_id("outputs", output))
        };
        is_declared && is_uppercase
    }

    fn check_array_and_sweep(&mut self) {
        let job = self.job;
        if job.array.is_some() && job.sweep.is_some() {
            let fix = "keep one; array.each takes the parameters of each task from a file";
            self.report_conflict("sweep", "array and sweep cannot be combined", fix);
        }
        let has_no_array_or_sweep = job.array.is_none() && job.sweep.is_none();
        let are_fields_valid = self.is_field_valid("array") && self.is_field_valid("sweep");
        if !job.after.each.is_empty() && has_no_array_or_sweep && are_fields_valid {
            let message = "after.each waits index by index, and this job has no array";
            self.report_conflict("after", message, "use after.ok, or add an array");
        }
    }

    fn check_search(&mut self) {
        let job = self.job;
        let Some(search) = &job.search else { return };
        if job.array.is_some() || job.sweep.is_some() || job.batch.is_some() {
            let fix = "keep one; search.max_running limits the concurrent trials";
            self.report_conflict(
                "search",
                "search cannot be combined with array, sweep or batch",
                fix,
            );
        }
        let pauses_trials = search.early_stop.as_ref().is_some_and(|early_stop| early_stop.pause);
        if pauses_trials && job.checkpoint.is_none() && self.is_field_valid("checkpoint") {
            let fix = "add checkpoint: {mode: published}, or remove pause";
            self.report_conflict("search", "a paused trial needs a checkpoint to resume from", fix);
        }
        let mut all_resources =
            job.roles.iter().map(|role| &role.resources).chain([&job.resources]);
        let has_gpus =
            all_resources.any(|resources| resources.gpu_request().count != GpuQuantity::None);
        if search.max_gpu_hours.is_some() && !has_gpus && self.is_field_valid("resources") {
            let fix = "add resources.gpus, or limit the trials by samples and time_limit";
            self.report_conflict(
                "search",
                "max_gpu_hours has no effect on a job without GPUs",
                fix,
            );
        }
    }

    fn check_batch(&mut self) {
        let job = self.job;
        let incompatible_fields = [
            ("array", job.array.is_some()),
            ("sweep", job.sweep.is_some()),
            ("nodes", job.nodes != Nodes::ONE),
            ("roles", !job.roles.is_empty()),
            ("launch", job.launch != Launch::Plain),
            ("ranks_per_node", job.ranks_per_node.fixed().is_some_and(|ranks| ranks.get() > 1)),
        ];
        for (key, _) in
            incompatible_fields.into_iter().filter(|(_, is_set)| *is_set && job.batch.is_some())
        {
            let fix = format!("remove {key}, and set batch.workers");
            self.report_conflict(
                key,
                "each worker of a batch scoring job is one task with one rank",
                fix,
            );
        }
        if let Some(issue) = batch::results_output_issue(job) {
            self.report("outputs", issue);
        }
        // Earlier versions accepted any variable at the start of `batch.items`, and their stored
        // jobs must remain readable.
        let can_check_variable = !self.walk.is_stored_job
            && self.is_field_valid("inputs")
            && self.is_field_valid("code");
        if let Some(issue) = batch::items_variable_issue(job).filter(|_| can_check_variable) {
            self.report("batch", issue);
        }
    }

    fn check_variable_names(&mut self) {
        let job = self.job;
        if let Some(name) = job.secrets.keys().find(|name| job.env.contains_key(*name)) {
            let message = format!("env also sets {name}");
            self.report_conflict("secrets", message, "set it in one of the two");
        }
        let find_duplicate = |ids: &mut dyn Iterator<Item = &Ident>| {
            let mut uppercase_ids: Vec<String> = ids.map(Ident::upper).collect();
            uppercase_ids.sort_unstable();
            uppercase_ids.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone())
        };
        let duplicate_input = find_duplicate(&mut job.inputs.keys());
        let duplicate_output = find_duplicate(&mut job.outputs.0.keys());
        for (key, id) in [("inputs", duplicate_input), ("outputs", duplicate_output)] {
            if let Some(id) = id {
                let message = format!("two ids map to the same variable name, {id}");
                self.report_conflict(key, message, "rename one");
            }
        }
    }

    /// Checks that the job uploads code if `python` or a relative `workdir` refers to it. Also
    /// rejects `python` together with an image, and package files of unsupported tools.
    fn check_python_and_workdir(&mut self) {
        // An invalid `code` field counts as present, so that it causes no second problem here.
        let has_code = self.job.code.is_some() || !self.is_field_valid("code");
        if self.job.python.is_some() && !has_code {
            let message = "this file must be in the job's code, but the job uploads no code";
            let issue = Issue::new(ErrorCode::FieldMissing, message, "add code: .");
            self.report("python", issue);
        }
        if self.job.python.is_some() && self.job.container_image().is_some() {
            let message = "packages are installed for the node's Python, but ranks run in an image";
            let fix = "write prepare: pip install --user -r FILE; or image: host";
            self.report("python", Issue::new(ErrorCode::Conflict, message, fix));
        }
        let package_path = self.job.python.as_ref().map_or("", |python| python.file.as_str());
        let file_name = package_path.rsplit('/').next().unwrap_or(package_path);
        if let Some(fix) = super::python::conversion_of(file_name) {
            let message = format!("neither uv nor conda can read {file_name}");
            self.report("python", Issue::new(ErrorCode::BadPath, message, fix));
        }
        let Some(workdir) = &self.job.workdir else { return };
        let is_relative = !workdir.as_str().starts_with('/');
        if is_relative && !has_code {
            let issue = Issue::new(
                ErrorCode::BadPath,
                "the path must be absolute, because the job uploads no code",
                "start it with /",
            );
            self.report("workdir", issue);
        }
    }

    fn check_mounts_do_not_overlap(&mut self) {
        let mounts = self.job.mounts.iter().enumerate();
        let mut paths: Vec<(String, usize)> =
            mounts.map(|(index, mount)| (normalize_path(mount.path.as_str()), index)).collect();
        // Sorting by path components puts a directory immediately before its descendants.
        paths.sort_by(|(left, _), (right, _)| left.split('/').cmp(right.split('/')));
        for pair in paths.windows(2) {
            let (previous_path, _) = &pair[0];
            let (path, index) = &pair[1];
            if is_at_or_below(path, previous_path) {
                let mount = self.map.get("mounts").and_then(|list| list.item(*index));
                let location = mount
                    .and_then(|mount| mount.get("path"))
                    .map_or(self.map.location, |node| &node.at);
                let message = format!("the job already has a mount at {previous_path}");
                let fix = "choose a path outside that mount";
                let issue = Issue::new(ErrorCode::Conflict, message, fix);
                let field = format!("mounts[{index}].path");
                self.walk.within(&field, |walk| walk.report(location, path.clone(), issue));
            }
        }
    }

    /// A relative input path must be on a mount, in the job's code, or in another job's output.
    fn check_relative_inputs(&mut self) {
        if self.job.code.is_some() || !self.is_field_valid("code") || !self.is_field_valid("mounts")
        {
            return;
        }
        for (id, input) in &self.job.inputs {
            let Some(path) = input.path.as_ref().map(|path| path.as_str()) else { continue };
            let is_mounted = self.job.mounts.iter().any(|mount| mount.covers(path));
            // Another job's output is named with the `job` field, or as `JOB:OUTPUT` in the path.
            // `producer` recognizes both forms, but only if the output's name is valid.
            if path.starts_with('/')
                || is_mounted
                || input.job.is_some()
                || input.producer().is_some()
            {
                continue;
            }
            let input_node = self.map.get("inputs").and_then(|inputs| inputs.get(id.as_str()));
            let location = input_node.map_or(self.map.location, |node| &node.at);
            let message = "the path must be absolute: it is not on a mount of the job, and the job \
                 uploads no code";
            let issue = Issue::new(ErrorCode::BadPath, message, "start it with /");
            let field = format!("inputs.{id}");
            self.walk.within(&field, |walk| walk.report(location, path.to_string(), issue));
        }
    }

    fn check_durations(&mut self) {
        let job = self.job;
        check_not_zero("time_limit", job.time_limit, self.map, self.walk);
        check_not_zero("prepare_timeout", Some(job.prepare_timeout), self.map, self.walk);
        // `checkpoint.notice` is how long before the time limit a checkpoint is requested.
        let awaited_checkpoint =
            job.checkpoint.as_ref().filter(|checkpoint| checkpoint.wait_ms() > 0);
        let lead_time = awaited_checkpoint.map(|checkpoint| checkpoint.notice);
        if let (Some(lead_time), Some(limit)) = (lead_time, job.time_limit)
            && lead_time >= limit
        {
            let message = format!(
                "a checkpoint would be requested {lead_time} before the time limit of {limit}, \
                 that is, immediately"
            );
            self.report_conflict("checkpoint", message, "write a shorter checkpoint.notice");
        }
    }
}

/// Whether `node` is a mapping with a key that matches `uppercase_id`. See [`id_matches`].
fn has_matching_key(node: &Node, uppercase_id: &str) -> bool {
    match &node.value {
        Value::Map(entries) => entries.iter().any(|(key, _)| id_matches(&key.text, uppercase_id)),
        Value::Scalar(..) | Value::List(_) => false,
    }
}

/// Whether an id in the job file becomes `uppercase_id` in the name of an environment variable.
fn id_matches(id: &str, uppercase_id: &str) -> bool {
    id.replace('.', "_").eq_ignore_ascii_case(uppercase_id)
}

impl Node {
    /// The item at `index`, if this is a list that has one.
    pub(crate) fn item(&self, index: usize) -> Option<&Node> {
        match &self.value {
            Value::List(items) => items.get(index),
            Value::Scalar(..) | Value::Map(_) => None,
        }
    }
}
