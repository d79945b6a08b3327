//! Tests of capture and restore, on real directories.
