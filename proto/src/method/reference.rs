//! Generates the tables of `docs/reference/permissions.md`, and compares them with that page.

use super::{CallerClass, Method, RequiredPermission, RpcRateLimit};
use crate::object::KINDS;
use crate::wire::UserRole;

const MARKER: &str =
    "<!-- The rest of this page is generated: UPDATE_GOLDEN=1 cargo test -p bulkhead-proto reference -->\n";

pub(super) fn permission(required: RequiredPermission) -> String {
    match required {
        RequiredPermission::None => "none".to_owned(),
        RequiredPermission::InStack(permission) => format!("`{permission}` in the stack"),
        RequiredPermission::InCluster(permission) => format!("`{permission}` for the cluster"),
        RequiredPermission::ReadOrMetrics => "`read` in the stack, or `metrics`".to_owned(),
        RequiredPermission::ReadOrProvision => "`read` in the stack, or `provision`".to_owned(),
    }
}

fn table(title: &str, columns: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<String> = rows.map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    let (header, rule) = (columns.join(" | "), "---|".repeat(columns.len()));
    format!("\n## {title}\n\n| {header} |\n|{rule}\n{}", rows.concat())
}

fn roles() -> String {
    let row = |role: UserRole| {
        let permissions: Vec<String> = role
            .permissions()
            .iter()
            .map(|name| format!("`{name}`"))
            .collect();
        let scope = if role.binds_to_stacks() {
            "the cluster or named stacks"
        } else {
            "the cluster"
        };
        vec![format!("`{role}`"), permissions.join(", "), scope.to_owned()]
    };
    table(
        "Roles",
        &["Role", "Permissions", "Binds to"],
        UserRole::ALL.into_iter().map(row),
    )
}

fn kinds() -> String {
    let rows = KINDS.iter().map(|about| {
        let (read, write) = (about.kind.read_permission(), about.kind.write_permission());
        vec![about.noun.to_owned(), permission(read), permission(write)]
    });
    table(
        "Object kinds",
        &["Kind", "List and watch", "Create and remove"],
        rows,
    )
}

fn methods() -> String {
    let row = |method: &Method| {
        let callers = CallerClass::ALL
            .into_iter()
            .filter(|caller| method.callers().contains(*caller));
        let callers: Vec<String> = callers.map(|caller| caller.to_string()).collect();
        let RpcRateLimit {
            burst,
            per_second,
            max_open,
            admin_factor,
        } = method.budget();
        let name = method.path().trim_start_matches("/bulkhead.v1.");
        let mut cells = vec![
            format!("`{name}`"),
            callers.join(", "),
            permission(method.permission()),
        ];
        cells.extend([burst, per_second, max_open, admin_factor].map(|number| number.to_string()));
        cells
    };
    let columns = [
        "Method",
        "Callers",
        "Permission",
        "Burst",
        "Per second",
        "Open",
        "Admin factor",
    ];
    let mut rows: Vec<Vec<String>> = Method::ALL.iter().map(row).collect();
    rows.sort();
    table("Methods", &columns, rows.into_iter())
}

/// Compares the generated part of the page at `path` with `expected`, or replaces it if `UPDATE_GOLDEN` is 1.
pub(super) fn check_page(path: &str, expected: &str) {
    let page = std::fs::read_to_string(path).expect("the page exists");
    let (introduction, generated) = page.split_once(MARKER).expect("the page has the marker");
    if std::env::var_os("UPDATE_GOLDEN").is_some_and(|value| value == "1") {
        std::fs::write(path, [introduction, MARKER, expected].concat()).expect("the page is writable");
    } else {
        let difference = generated
            .lines()
            .zip(expected.lines())
            .find(|(old, new)| old != new);
        assert!(
            generated == expected,
            "{path} is out of date at {difference:?}\n{MARKER}"
        );
    }
}

#[test]
fn permissions_reference_page_matches_the_authorization_table() {
    check_page(
        "../docs/reference/permissions.md",
        &[roles(), kinds(), methods()].concat(),
    );
}
