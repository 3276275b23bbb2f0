//! Parsers for the values that stack files and command-line flags have in common.

pub mod file;
pub mod keyword;
pub mod mount;
pub mod port;
pub mod pull_policy;
pub mod quantity;
pub mod service;

/// Returns whether a build context or a stack file is given as a URL, or in Git's `git@HOST:PATH` form.
pub(crate) fn is_remote(location: &str) -> bool {
    let is_scheme =
        |scheme: &str| scheme.starts_with(|c: char| c.is_ascii_alphabetic()) && !scheme.contains('/');
    location.starts_with("git@")
        || location
            .split_once("://")
            .is_some_and(|(scheme, _)| is_scheme(scheme))
}
