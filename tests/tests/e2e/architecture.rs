//! Compares the crate table in `docs/architecture.md` with the workspace's manifests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// The directories whose crates are not part of the product.
const NON_PRODUCTION: [&str; 4] = ["chaos", "tests", "examples", "tools"];

/// The crate dependency graph. It maps the directory of each production crate to the directories of its
/// workspace dependencies.
type CrateGraph = BTreeMap<String, BTreeSet<String>>;

#[test]
fn documented_crate_graph_matches_the_manifests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = std::fs::read_to_string(root.join("docs/architecture.md")).expect("the page exists");
    assert_eq!(documented_graph(&page), actual_graph(&root));
}

fn documented_graph(page: &str) -> CrateGraph {
    let code_spans = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect();
    let table = page.lines().skip_while(|line| !line.starts_with("| Crate |"));
    let rows = table.skip(2).take_while(|line| line.starts_with('|'));
    rows.map(|row| {
        let cells: Vec<&str> = row.split('|').collect();
        (cells[1].trim_matches([' ', '`']).to_owned(), code_spans(cells[3]))
    })
    .collect()
}

fn actual_graph(root: &Path) -> CrateGraph {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
        .current_dir(root)
        .output()
        .expect("cargo runs");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo prints JSON");
    let prefix = format!("{}/", metadata["workspace_root"].as_str().expect("a path"));
    let directory = |path: &Value| {
        let relative = path.as_str()?.strip_prefix(&prefix)?;
        Some(relative.trim_end_matches("/Cargo.toml").to_owned())
    };
    let mut graph = CrateGraph::new();
    for package in metadata["packages"].as_array().expect("a list") {
        let name = directory(&package["manifest_path"]).expect("a workspace member");
        if NON_PRODUCTION.iter().any(|top| Path::new(&name).starts_with(top)) {
            continue;
        }
        let dependencies = package["dependencies"].as_array().expect("a list").iter();
        let normal = dependencies.filter(|dependency| dependency["kind"].is_null());
        graph.insert(
            name,
            normal
                .filter_map(|dependency| directory(&dependency["path"]))
                .collect(),
        );
    }
    graph
}
