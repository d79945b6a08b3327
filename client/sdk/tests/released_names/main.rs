//! Fails to compile if a public name of the Rust SDK 0.10.0 disappears. Nothing here runs.
//!
//! The files list the modules, items, variants, fields, methods and constants of `yard_sdk` and of
//! the crates that it re-exports, and the types that their signatures expose. They do not check
//! signatures, trait implementations or the generated protobuf types.
//!
//! If a rename breaks this test, do not edit the lists: keep the former name as a `#[doc(hidden)]`
//! alias or method. A field or a variant cannot have an alias, so it keeps its name.
//!
//! To add the names of a later release, extend the inline module that stands for their public
//! module: import each item, and list the members of each type with the macros below. A method with
//! type parameters needs a call in a function instead.

#![allow(
    dead_code,
    irrefutable_let_patterns,
    unused_imports,
    reason = "the names only have to resolve"
)]

/// Checks that an enum has these variants.
macro_rules! variants {
    ($enum:ident: $($variant:ident),+) => {
        const _: () = {
            $(use $enum::$variant as _;)+
        };
    };
}

/// Checks that a struct or a variant has these public fields.
macro_rules! fields {
    ($path:path: $($field:tt),+) => {
        const _: fn() = || {
            let _ = |value| if let $path { $($field: _,)+ .. } = value {};
        };
    };
}

/// Checks that a type has these methods and associated constants.
macro_rules! methods {
    ($type:ty: $($name:ident),+) => {
        const _: fn() = || {
            $(let _ = <$type>::$name;)+
        };
    };
}

mod client;
mod common;
mod present;
mod runtime;
mod sdk;
mod spec;
