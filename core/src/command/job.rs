//! Commands about the lifecycle of a job.

use crate::job::{CheckpointPolicy, CompiledJob};
use crate::search::SampledParameters;
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, QueueId, TaskIndex, TaskRange, WorkspaceId};

/// A change to a job. With a task range, a command applies only to those tasks of an array.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum JobCommand {
    /// Submits a new job. The envelope must carry a request id.
    #[n(0)]
    Submit(#[n(0)] Box<JobSubmission>),
    /// Replaces a job that has not started, keeping its owner and workspace. The indices of an
    /// array cannot change while another array depends on it by index.
    #[n(1)]
    Replace {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The revision that the client read. The command is rejected if the job has changed since.
        #[n(1)]
        revision: u32,
        /// The new version of the job.
        #[n(2)]
        replacement: Box<JobSubmission>,
    },
    /// Changes the settings that may change even while the job runs.
    #[n(2)]
    Adjust {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The new values.
        #[n(1)]
        adjustment: JobAdjustment,
    },
    /// Cancels a job, or some of its tasks.
    #[n(3)]
    Cancel {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The tasks to cancel; `None` for all.
        #[n(1)]
        tasks: Option<TaskRange>,
        /// The reason, which is shown to the job's owner.
        #[n(2)]
        reason: String,
    },
    /// Stops the running attempts, and queues their tasks again.
    #[n(4)]
    Requeue {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The tasks to requeue; `None` for all.
        #[n(1)]
        tasks: Option<TaskRange>,
    },
    /// Puts a job on hold: its pending tasks do not start. This is unrelated to the scheduler's
    /// holds on resources.
    #[n(5)]
    Hold {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The reason, which is shown to the job's owner.
        #[n(1)]
        reason: String,
    },
    /// Releases a job from its hold.
    #[n(6)]
    Release(#[n(0)] JobId),
    /// Stops the running attempts, and prevents all tasks from starting.
    #[n(7)]
    Suspend {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The reason, which is shown to the job's owner.
        #[n(1)]
        reason: String,
    },
    /// Resumes a suspended job.
    #[n(8)]
    Resume(#[n(0)] JobId),
    /// Records that a user interacts with a running task. The state does not change: the command
    /// exists so that the access is authorized against the replicated state, and audited.
    #[n(9)]
    Interact {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The task.
        #[n(1)]
        task: TaskIndex,
        /// The kind of access.
        #[n(2)]
        interaction: Interaction,
    },
    /// Removes a finished job before its retention period ends.
    #[n(10)]
    Remove(#[n(0)] JobId),
    /// Assigns sampled parameters to trials of a search, and aborts the search if it has reached
    /// one of its limits.
    #[n(11)]
    AdvanceSearch {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The revision of the job for which the parameters were sampled.
        #[n(1)]
        revision: u32,
        /// The sampled parameters, for one trial each.
        #[n(2)]
        trial_parameters: Vec<SampledParameters>,
    },
    /// Kills the attempts that are being stopped, without waiting for a checkpoint or for the end
    /// of their grace period. The command is accepted even if the job has already finished.
    #[n(12)]
    Kill {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The tasks whose attempts are killed; `None` for all.
        #[n(1)]
        tasks: Option<TaskRange>,
    },
    /// Gives a job without checkpoints snapshots of its working directory, even while it runs.
    #[n(13)]
    Protect {
        /// The job.
        #[n(0)]
        job: JobId,
        /// The revision from which `spec` was derived.
        #[n(1)]
        revision: u32,
        /// The job's spec, with `checkpoint`.
        #[n(2)]
        spec: Box<str>,
        /// The compiled waits of that field.
        #[n(3)]
        policy: CheckpointPolicy,
    },
}

/// How a user interacts with a running task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Interaction {
    /// Runs a program next to the ranks, as the job's user.
    #[n(0)]
    Exec,
    /// Connects to this port, on which the task listens.
    #[n(1)]
    Forward(#[n(0)] u16),
    /// Requests a checkpoint.
    #[n(2)]
    Checkpoint,
}

/// A job as it is submitted.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct JobSubmission {
    /// The job's workspace.
    #[n(0)]
    pub workspace: WorkspaceId,
    /// The job's queue.
    #[n(1)]
    pub queue: QueueId,
    /// The name of the job's experiment, which is created on first use.
    #[n(2)]
    pub experiment: Option<String>,
    /// The compiled form of the job spec, which the state machine and the scheduler read.
    #[n(3)]
    pub compiled: CompiledJob,
    /// The canonical text of the job spec, which users and agents read.
    #[n(4)]
    pub spec: Box<str>,
}

/// New settings for a job. A field that is `None` keeps its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct JobAdjustment {
    /// The job's priority.
    #[n(0)]
    pub priority: Option<i32>,
    /// The time limit of an attempt in milliseconds, counted from its start; 0 for no limit.
    #[n(1)]
    pub time_limit_ms: Option<u64>,
    /// How many tasks of the array may have an allocation concurrently; 0 for no limit.
    #[n(2)]
    pub running_max: Option<u32>,
    /// `Some(true)` if the change may exceed the queue's maximums, and may delay the promised start
    /// of another job. That requires an operator of the cluster.
    ///
    /// This is a flag of the command, not a setting of the job. It is never `Some(false)`: the
    /// `Option` only keeps the field out of the encoding of other adjustments.
    #[n(3)]
    pub force_marker: Option<bool>,
}
