//! The JSON that webhooks receive.

use schemars::JsonSchema;
use serde::Serialize;
use yard_present::json;

/// A notification that follows the Standard Webhooks specification.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}Payload")]
pub(crate) struct Payload<T> {
    /// Such as `job.failed`.
    #[serde(rename = "type")]
    pub(crate) event: String,
    /// When the event happened, as in RFC 3339.
    pub(crate) timestamp: String,
    /// The details of the event, which concerns a job or a budget.
    pub(crate) data: T,
}

/// An event of a job.
#[derive(Serialize, JsonSchema)]
pub(crate) struct JobEvent {
    /// The job's page in the portal.
    pub(crate) url: String,
    /// A description for people; its wording may change.
    pub(crate) text: String,
    /// The job at that time.
    pub(crate) job: json::Job,
    /// For `job.stalled`: the rank that the others wait for, if one stands out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) culprit: Option<json::Culprit>,
    /// For `job.failed` and `job.retried`: why the job or its attempt failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<JobFailure>,
}

/// Why a job failed. The texts are for people; their wording may change.
#[derive(Serialize, JsonSchema)]
pub(crate) struct JobFailure {
    /// The task of an array that is described.
    pub(crate) task: Option<u32>,
    /// What happened, such as which rank failed first, or which limit the job reached.
    pub(crate) facts: Vec<String>,
    /// The last lines of that rank's stderr, with the job's secrets masked.
    pub(crate) log_lines: Vec<String>,
    /// Whose fault the failure is, such as the job's or a node's.
    pub(crate) responsible: String,
    /// What to try; may be empty.
    pub(crate) hint: String,
    /// The kind of error and its rank, if the logs were diagnosed.
    pub(crate) diagnosis: Option<json::Diagnosis>,
    /// The page with the log of the task and the rank that failed.
    pub(crate) logs_url: String,
}

/// An event of a budget.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BudgetEvent {
    /// The portal's address.
    pub(crate) url: String,
    /// A description for people; its wording may change.
    pub(crate) text: String,
    /// The budget's state and spending at that time.
    pub(crate) budget: json::BudgetChange,
}

/// A notification for an incoming webhook of Slack.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SlackMessage {
    /// The message, in Slack's markup.
    pub(crate) text: String,
}
