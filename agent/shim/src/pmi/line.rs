//! Parses a PMI-1 request line, such as `cmd=put kvsname=K key=K value=V`.

/// A request from a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// Starts a session in this version of the protocol.
    Init { version: u32 },
    /// Asks for the maximum lengths of names, keys and values.
    GetLengthLimits,
    /// Asks for the maximum number of ranks.
    GetUniverseSize,
    /// Asks which program of a multi-program job the rank runs.
    GetAppNumber,
    /// Asks for the name of the key-value space.
    GetKeyValueSpaceName,
    /// Publishes a value to all ranks.
    Put { key: &'a str, value: &'a str },
    /// Reads a published value.
    Get { key: &'a str },
    /// Waits for all ranks.
    Barrier,
    /// Ends the session.
    Finalize,
    /// Aborts the whole gang with this exit code.
    Abort { exit_code: i32 },
    /// The first line of a request to start more processes. Further lines follow, up to
    /// [`SPAWN_END`].
    Spawn,
    /// An unsupported request. `reply_command` is the `cmd` value that its reply must have.
    Unsupported { reply_command: &'static str },
}

/// The last line of [`Request::Spawn`].
pub(super) const SPAWN_END: &str = "endcmd";

impl<'a> Request<'a> {
    /// Parses a line. Returns `None` if it is not a valid PMI-1 request.
    pub(super) fn parse(line: &'a str) -> Option<Request<'a>> {
        if line == "mcmd=spawn" {
            return Some(Request::Spawn);
        }
        let unsupported = |reply_command| Some(Request::Unsupported { reply_command });
        match field_value(line, "cmd")? {
            "init" => {
                Some(Request::Init { version: field_value(line, "pmi_version")?.parse().ok()? })
            }
            "get_maxes" => Some(Request::GetLengthLimits),
            "get_universe_size" => Some(Request::GetUniverseSize),
            "get_appnum" => Some(Request::GetAppNumber),
            "get_my_kvsname" => Some(Request::GetKeyValueSpaceName),
            "put" => {
                // A value extends to the end of the line, and may contain spaces.
                let (before_value, value) = line.split_once(" value=")?;
                Some(Request::Put { key: field_value(before_value, "key")?, value })
            }
            "get" => Some(Request::Get { key: field_value(line, "key")? }),
            "barrier_in" => Some(Request::Barrier),
            "finalize" => Some(Request::Finalize),
            "abort" => {
                let exit_code =
                    field_value(line, "exitcode").and_then(|exit_code| exit_code.parse().ok());
                Some(Request::Abort { exit_code: exit_code.unwrap_or(1) })
            }
            "publish_name" => unsupported("publish_result"),
            "unpublish_name" => unsupported("unpublish_result"),
            "lookup_name" => unsupported("lookup_result"),
            _ => None,
        }
    }
}

/// Returns the value of the field `name=VALUE` in a line. The value ends at the next space.
fn field_value<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_extends_to_the_end_of_its_line() {
        let line = "cmd=put kvsname=yard key=-bcast-1-0 value=a key=b value= c ";
        let put = Request::Put { key: "-bcast-1-0", value: "a key=b value= c " };
        assert_eq!(Request::parse(line), Some(put));
    }

    #[test]
    fn an_incomplete_line_is_not_a_request() {
        for line in ["", "cmd=", "init", "cmd=init", "cmd=put key=a", "cmd=put value=a", "cmd=get"]
        {
            assert_eq!(Request::parse(line), None, "{line}");
        }
    }
}
