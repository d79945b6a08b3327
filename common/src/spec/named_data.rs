//! References to named data, such as `imagenet@3/train` in `inputs: {train: {data: ...}}`.

use super::json::Json;
use super::problem::Issue;
use super::text::{Name, RelPath};
use super::walk::{ReadMode, Scalar};
use crate::ErrorCode;
use std::fmt;

/// A workspace's named data, or a part of it: `NAME[@VERSION][/PATH]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataRef {
    /// The name in the workspace.
    pub name: Name,
    /// The version, counted from 1; `None` for the newest.
    pub version: Option<u32>,
    /// A file or directory in the data; `None` for all of it.
    pub path: Option<RelPath>,
}

impl fmt::Display for DataRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name)?;
        self.version.map_or(Ok(()), |version| write!(f, "@{version}"))?;
        self.path.as_ref().map_or(Ok(()), |path| write!(f, "/{path}"))
    }
}

impl std::str::FromStr for DataRef {
    /// The problem and its fix.
    type Err = String;

    fn from_str(text: &str) -> Result<DataRef, String> {
        Scalar::parse(text).map_err(|issue: Issue| format!("{}; {}", issue.message, issue.fix))
    }
}

impl Scalar for DataRef {
    const EXPECTED: &'static str = "named data such as imagenet, imagenet@3 or imagenet@3/train";
    const READ_MODE: ReadMode = ReadMode::Text;

    fn parse(text: &str) -> Result<DataRef, Issue> {
        let (name, path) = text.split_once('/').unwrap_or((text, ""));
        let (name, version) = name.split_once('@').map_or((name, None), |it| (it.0, Some(it.1)));
        let parse_version = |text: &str| {
            let fix = "write a number from 1 after the @, or omit the @ for the newest version";
            let version = text.parse().ok().filter(|number| *number > 0);
            version.ok_or_else(|| Issue::new(ErrorCode::BadName, "this is not a version", fix))
        };
        Ok(DataRef {
            name: Name::parse(name)?,
            version: version.map(parse_version).transpose()?,
            path: (!path.is_empty()).then(|| RelPath::parse(path)).transpose()?,
        })
    }

    fn to_json(&self) -> Json {
        Json::Text(self.to_string())
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::JobSpec;

    fn data_of(input: &str) -> Option<String> {
        let spec = JobSpec::from_yaml(&format!("command: x\ninputs: {{m: {input}}}")).ok()?;
        assert_eq!(JobSpec::from_json(&spec.to_json()).ok().as_ref(), Some(&spec));
        Some(spec.inputs.values().next()?.data.as_ref()?.to_string())
    }

    #[test]
    fn an_input_names_data_with_an_optional_version_and_path() {
        for valid in ["imagenet", "imagenet@3", "imagenet@3/a/b@2", "imagenet/a"] {
            assert_eq!(data_of(&format!("{{data: {valid}}}")).as_deref(), Some(valid));
        }
        for invalid in ["a@0", "a@", "a@x", "/a", "a//b", "a/../b", "A", "a, path: /b", "a, job: 8"]
        {
            assert_eq!(data_of(&format!("{{data: {invalid}}}")), None, "{invalid}");
        }
        assert!(JobSpec::from_yaml("command: x\ninputs: {m: {optional: true}}").is_err());
    }
}
