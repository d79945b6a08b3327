//! Records the incidents of nodes, and cordons a node that gangs keep failing on
//! (docs/adr/hangs.md).

use super::Context;
use crate::command::Object;
use crate::detail::cordon;
use crate::feature;
use crate::incidents::{DAY_MS, Incident, IncidentKind};
use crate::limits::{CULPRIT_WINDOW_MS, CULPRITS_TO_CORDON};
use crate::mutant;
use crate::state::{Node, State};
use crate::watchdog::{Diagnosis, ErrorKind};
use yard_common::id::{JobId, NodeId};

impl State {
    /// Adds an incident to a node's record. Returns whether the incident is new: one fault often
    /// has several symptoms in quick succession, which count once.
    pub(super) fn record_incident(
        &mut self,
        context: &mut Context,
        id: NodeId,
        kind: IncidentKind,
        job: Option<JobId>,
    ) -> bool {
        if self.feature_level < feature::replay::AUTO_RESUME {
            return false;
        }
        let Some(node) = self.nodes.get_mut(id) else { return false };
        let incident = Incident { at_ms: context.now_ms, kind, job };
        let is_new = node.incidents.get_or_insert_default().record(incident);
        if is_new {
            context.emit_changed(Object::Node(id));
        }
        is_new
    }

    /// Counts a gang's hang or error against the node of the rank that caused it. A task on one
    /// node is no evidence against that node, since no other node runs the same program for
    /// comparison. Nor is a failure that the program may have caused, unless `is_confirmed`: the
    /// node also ran the culprit of the previous failure, at another step.
    pub(super) fn record_culprit(
        &mut self,
        context: &mut Context,
        job: JobId,
        diagnosis: &Diagnosis,
        is_confirmed: bool,
    ) {
        let has_evidence =
            is_confirmed || diagnosis.shows_node_fault() || mutant!("any_culprit_blamed");
        if self.feature_level >= feature::replay::RESUME_RULES && !has_evidence {
            return;
        }
        let kind = match diagnosis.kind {
            ErrorKind::Hang | ErrorKind::CollectiveTimeout => IncidentKind::Hang,
            ErrorKind::Gpu | ErrorKind::Network | ErrorKind::Crash => IncidentKind::Error,
            ErrorKind::Program | ErrorKind::Storage | ErrorKind::Unknown => return,
        };
        let Some(culprit) = &diagnosis.culprit else { return };
        if self.jobs[job].compiled.shape.is_single_node()
            || !self.record_incident(context, culprit.node, kind, Some(job))
        {
            return;
        }
        let now_ms = context.now_ms;
        let culprit_count = |node: &Node| node.culprit_count(now_ms);
        let count = culprit_count(&self.nodes[culprit.node]);
        // - Cordon only at multiples of `CULPRITS_TO_CORDON`. A node that has passed its health
        //   check is then cordoned again only after that many further incidents.
        // - Cordon only for a job with `auto_resume`. Only that feature detects that an error
        //   repeats because of a bug in the program, and not because of the node.
        // - Do not cordon if many nodes have repeatedly run a culprit, since the cause is then a
        //   program or the network.
        if count.is_multiple_of(CULPRITS_TO_CORDON)
            && self.jobs[job].compiled.auto_resumes()
            && !self.nodes[culprit.node].is_cordoned
            && !self.is_widespread(culprit.node, |node| culprit_count(node) > 1)
        {
            let reason_key = cordon::repeated_culprit_key(count, CULPRIT_WINDOW_MS / DAY_MS);
            self.cordon_node(context, culprit.node, reason_key);
            // Check the node immediately. Gangs already avoid it if they can, and a gang that needs
            // the node should wait only for the health check.
            self.set_cordon_check_time(culprit.node, now_ms);
        }
    }
}

impl Node {
    /// How often the node ran the culprit of a gang within [`CULPRIT_WINDOW_MS`].
    fn culprit_count(&self, now_ms: u64) -> usize {
        let is_recent_culprit = |incident: &&Incident| {
            matches!(incident.kind, IncidentKind::Hang | IncidentKind::Error)
                && incident.at_ms.saturating_add(CULPRIT_WINDOW_MS) > now_ms
        };
        self.recent_incidents(now_ms).filter(is_recent_culprit).count()
    }
}
