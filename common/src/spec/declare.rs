//! Macros that declare the types of a job file: `record!` for a mapping, and `keyword_enum!` for an
//! enum of keywords.
//!
//! One line gives a field's name, type and default. Reading, writing, the check for unknown keys
//! and the output of `Draft::resolved_yaml` are all derived from it. The doc comment of a field is
//! its description in `yard schema` and in `docs/reference/job-file.md`, so write it for users.

/// Declares a mapping of a job file. Its fields have a name, a type and a default, and are written
/// in the order of their declaration. A field without a default is required. A field's key in the
/// file is its name, unless `as "key"` follows the name.
///
/// These options may follow the struct's name:
///
/// - `short "x"`: the mapping has a *short form*, a scalar that is read as its field `x`. The short
///   form is also written, if `x` is the only field to write.
/// - `reads "x"`: like `short "x"`, but the short form is only read. It is never written, because
///   older versions cannot read it.
/// - `manual`: no `SpecValue` implementation is generated. Write one by hand, using `read_record`
///   and `write_record`.
/// - `check f`: `f(&value, &map, walk)` reports problems that involve several fields.
macro_rules! record {
    ($(#[$doc:meta])* pub struct $name:ident manual $($rest:tt)*) => {
        record! { @items $(#[$doc])* pub struct $name $($rest)* }
    };
    ($(#[$doc:meta])* pub struct $name:ident short $short:literal $($rest:tt)*) => {
        record! { @items $(#[$doc])* pub struct $name $($rest)* }
        impl SpecValue for $name {
            fn read(node: &Node, walk: &mut Walk) -> Option<$name> {
                match &node.value {
                    Value::Scalar(..) if !node.is_null() => {
                        $name::read_record(&expand_short_form(node, $short), walk)
                    }
                    _ => $name::read_record(node, walk),
                }
            }

            fn write(&self, detail: JsonDetail) -> Json {
                match self.write_record(detail) {
                    Json::Map(mut fields) if matches!(&fields[..], [(key, _)] if key == $short) => {
                        let (_key, value) = fields.remove(0);
                        value
                    }
                    mapping => mapping,
                }
            }

            fn type_name() -> String {
                format!("mapping, or only its `{}`", $short)
            }

            fn schema() -> $crate::spec::json_schema::Schema {
                $crate::spec::json_schema::Schema::record($name::fields()).or_scalar()
            }

            fn field_outlines() -> Vec<$crate::spec::walk::FieldOutline> {
                $name::fields()
            }
        }
    };
    ($(#[$doc:meta])* pub struct $name:ident reads $short:literal $($rest:tt)*) => {
        record! { @items $(#[$doc])* pub struct $name $($rest)* }
        impl SpecValue for $name {
            fn read(node: &Node, walk: &mut Walk) -> Option<$name> {
                match &node.value {
                    Value::Scalar(..) if !node.is_null() => {
                        $name::read_record(&expand_short_form(node, $short), walk)
                    }
                    _ => $name::read_record(node, walk),
                }
            }

            fn write(&self, detail: JsonDetail) -> Json {
                self.write_record(detail)
            }

            fn type_name() -> String {
                format!("mapping, or only its `{}`", $short)
            }

            fn schema() -> $crate::spec::json_schema::Schema {
                $crate::spec::json_schema::Schema::record($name::fields()).or_scalar()
            }

            fn field_outlines() -> Vec<$crate::spec::walk::FieldOutline> {
                $name::fields()
            }
        }
    };
    // The rules that start with `@` are internal. `@items` declares the struct and its methods.
    // `@default`, `@read`, `@write` and `@key` each expand to an expression for one field.
    (
        @items $(#[$doc:meta])*
        pub struct $name:ident $(check $check:path)? {
            $(
                $(#[doc = $description:literal])*
                $field:ident $(as $key:literal)? : $type:ty $(= $default:expr)?,
            )*
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name {
            $($(#[doc = $description])* pub $field: $type,)*
        }

        impl $name {
            pub(crate) fn read_record(node: &Node, walk: &mut Walk) -> Option<$name> {
                let mut map = walk.read_mapping(node)?;
                $(
                    let $field: Option<$type> =
                        record!(@read map walk [$field $($key)?] $($default)?);
                )*
                map.report_unknown_keys(walk);
                let value = $name { $($field: $field?,)* };
                $($check(&value, &map, walk);)?
                Some(value)
            }

            pub(crate) fn write_record(&self, detail: JsonDetail) -> Json {
                let fields: [Option<(String, Json)>; _] =
                    [$(record!(@write self detail [$field $($key)?] $type $(, $default)?)),*];
                Json::Map(fields.into_iter().flatten().collect())
            }

            pub(crate) fn fields() -> Vec<$crate::spec::walk::FieldOutline> {
                vec![$($crate::spec::walk::FieldOutline {
                    key: record!(@key [$field $($key)?]),
                    type_name: <$type as SpecValue>::type_name(),
                    default: record!(@default $type $(, $default)?),
                    description: concat!($($description),*).trim().to_string(),
                    subfields: <$type as SpecValue>::field_outlines(),
                    schema: <$type as SpecValue>::schema,
                }),*]
            }
        }
    };
    (@default $type:ty) => { None };
    (@default $type:ty, $default:expr) => {{
        let default: $type = $default;
        Some(default.write(JsonDetail::AllFields))
    }};
    (@read $map:ident $walk:ident $key:tt) => {
        $map.read_required($walk, record!(@key $key))
    };
    (@read $map:ident $walk:ident $key:tt $default:expr) => {
        Some($map.read_or_default($walk, record!(@key $key), $default))
    };
    (@write $self:ident $detail:ident [$field:ident $($key:literal)?] $type:ty) => {
        Some((record!(@key [$field $($key)?]).into(), $self.$field.write($detail)))
    };
    (
        @write $self:ident $detail:ident [$field:ident $($key:literal)?] $type:ty, $default:expr
    ) => {{
        let default: $type = $default;
        ($detail == JsonDetail::AllFields || $self.$field != default)
            .then(|| (record!(@key [$field $($key)?]).into(), $self.$field.write($detail)))
    }};
    (@key [$field:ident $key:literal]) => { $key };
    (@key [$field:ident]) => { stringify!($field) };
    // Without `short`, `reads` or `manual`, the value is always a mapping.
    ($(#[$doc:meta])* pub struct $name:ident $($rest:tt)*) => {
        record! { @items $(#[$doc])* pub struct $name $($rest)* }
        impl SpecValue for $name {
            fn read(node: &Node, walk: &mut Walk) -> Option<$name> {
                $name::read_record(node, walk)
            }

            fn write(&self, detail: JsonDetail) -> Json {
                self.write_record(detail)
            }

            fn field_outlines() -> Vec<$crate::spec::walk::FieldOutline> {
                $name::fields()
            }
        }
    };
}

/// Declares an enum whose variants are keywords in a job file. The text in parentheses describes
/// the type in error messages. Other accepted spellings follow a keyword, each after a `|`.
macro_rules! keyword_enum {
    (
        $(#[$doc:meta])*
        pub enum $name:ident ($description:literal) {
            $($(#[$word_doc:meta])* $variant:ident = $word:literal $(| $alias:literal)*,)*
        }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $($(#[$word_doc])* $variant,)*
        }

        impl $name {
            /// All variants, in the order of their declaration.
            pub const ALL: &[$name] = &[$($name::$variant),*];

            /// The keyword as it is written in a job file.
            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self { $($name::$variant => $word,)* }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        impl $crate::spec::walk::Scalar for $name {
            const EXPECTED: &'static str = $description;

            fn parse(text: &str) -> Result<$name, $crate::spec::problem::Issue> {
                $($(if text.eq_ignore_ascii_case($alias) {
                    return Ok($name::$variant);
                })*)*
                $crate::spec::scalar::parse_keyword(text, $name::ALL, |word| word.as_str())
            }

            fn to_json(&self) -> $crate::spec::json::Json {
                $crate::spec::json::Json::Text(self.as_str().to_string())
            }

            fn scalar_name() -> String {
                [$(concat!("`", $word, "`")),*].join(", ")
            }

            fn scalar_schema() -> $crate::spec::json_schema::Schema {
                $crate::spec::json_schema::Schema::enumeration(&[$($word, $($alias,)*)*])
            }
        }
    };
}

pub(crate) use {keyword_enum, record};
