//! Parses YAML files into trees with source locations, interpolates variables, and merges the trees.

pub(crate) mod merge;
pub(crate) mod variables;
pub(crate) mod yaml;
