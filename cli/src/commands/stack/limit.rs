//! `stack limit`: shows and changes the limits of a stack.

use bulkhead_client::connection::{ApiConnection, Control};
use bulkhead_client::error::from_status;
use bulkhead_compose::value::keyword::SANDBOX;
use bulkhead_compose::value::service::constraint;
use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::ingress::{ANY_HOST, normalize_host};
use bulkhead_proto::object::StateObject as _;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    Constraint, HostPatterns, ListItem, PortRange, PortRanges, Sandbox, SetStackLimitsRequest, Stack,
    StackLimits,
};
use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::app::CliInvocation;
use crate::args::quantity;
use crate::error::{CliError, Code};
use crate::output::text;

/// The flag value that removes a limit.
const UNLIMITED: &str = "unlimited";

/// The parsed value of a `stack limit` flag: the new limit, or `None` for [`UNLIMITED`].
type Limit<T> = Option<T>;

/// Arguments of `stack limit`.
#[derive(Debug, Args)]
pub(crate) struct StackLimitArgs {
    /// Name of the stack, which need not be deployed yet
    #[arg(value_parser = crate::args::parsers::name)]
    stack: String,
    #[command(flatten)]
    changes: StackLimitFlags,
}

/// The flags that change limits. A limit whose flag is absent stays as it is.
#[derive(Debug, Default, PartialEq, Args)]
struct StackLimitFlags {
    /// Total of the memory limits of all replicas, or 'unlimited'
    #[arg(long, value_name = "SIZE", value_parser = limit(quantity::size_value))]
    memory: Option<Limit<u64>>,
    /// Total of the CPU limits of all replicas, or 'unlimited'
    #[arg(long, value_name = "CPUS", value_parser = limit(|text| quantity::cpus(text).map_err(|error| error.one_line())))]
    cpus: Option<Limit<u64>>,
    /// Total size of the stack's volumes and images, or 'unlimited'; each volume then needs a size
    #[arg(long, value_name = "SIZE", value_parser = limit(quantity::size_value))]
    disk: Option<Limit<u64>>,
    /// Total number of replicas, or 'unlimited'
    #[arg(long, value_name = "COUNT", value_parser = limit(number::<u64>))]
    replicas: Option<Limit<u64>>,
    /// Ports that services may publish, such as 443,8000-8099; or 'none' or 'unlimited'; or 'default': no new port for
    /// the stack's deployers, and any for other users
    #[arg(long, value_name = "RANGES", value_parser = port_limit)]
    ports: Option<Limit<PortRanges>>,
    /// Host names that routes may have, such as 'shop.example.com,*.shop.example.com'; or 'none' or 'unlimited'; or 'default': no
    /// new name for the stack's deployers, and any for other users
    #[arg(long, value_name = "NAMES", value_parser = host_limit)]
    hosts: Option<Limit<HostPatterns>>,
    /// Whether egress rules must name specific hosts and networks
    #[arg(long, value_enum, value_name = "MODE")]
    egress: Option<EgressMode>,
    /// The most permissive sandbox that services may use: restricted or baseline
    #[arg(long, value_name = "PROFILE", value_parser = SANDBOX.parser())]
    sandbox: Option<i32>,
    /// Highest priority of a service, or 'default': 0 for the stack's deployers, and any for other users
    #[arg(long, value_name = "PRIORITY", allow_negative_numbers = true, value_parser = priority)]
    max_priority: Option<Limit<i32>>,
    /// Placement constraint that every service gets; may be repeated, and replaces the previous constraints. 'none'
    /// removes them
    #[arg(long = "constraint", value_name = "CONSTRAINT", value_parser = optional_constraint)]
    constraints: Vec<Limit<Constraint>>,
    /// Remove all limits before applying the other flags
    #[arg(long)]
    reset: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum EgressMode {
    Restricted,
    Unrestricted,
}

impl StackLimitFlags {
    fn apply(self, old: StackLimits) -> StackLimits {
        let mut limits = if self.reset { StackLimits::default() } else { old };
        limits.memory_bytes = self.memory.unwrap_or(limits.memory_bytes);
        limits.cpu_millis = self.cpus.unwrap_or(limits.cpu_millis);
        limits.disk_bytes = self.disk.unwrap_or(limits.disk_bytes);
        limits.replicas = self.replicas.unwrap_or(limits.replicas);
        limits.max_priority = self.max_priority.unwrap_or(limits.max_priority);
        limits.sandbox = self.sandbox.unwrap_or(limits.sandbox);
        if let Some(ports) = self.ports {
            limits.ports = ports;
        }
        limits.hosts = self.hosts.unwrap_or(limits.hosts);
        if let Some(mode) = self.egress {
            limits.deny_unrestricted_egress = mode == EgressMode::Restricted;
        }
        if !self.constraints.is_empty() {
            limits.constraints = self.constraints.into_iter().flatten().collect();
        }
        limits
    }
}

pub(super) async fn run(app: &mut CliInvocation<'_>, args: StackLimitArgs) -> Result<(), CliError> {
    let StackLimitArgs { stack, changes } = args;
    let mut connection = app.connect()?;
    let subject = format!("stack {stack}");
    let has_changes = changes != StackLimitFlags::default();
    if !has_changes {
        // Without this check, a stack that the user may not read would appear to have no limits.
        let allowed = connection.access().await?.require(Permission::Read, &stack);
        allowed.map_err(|status| from_status(&status, &subject))?;
    }
    if changes.disk.flatten().is_some() {
        Box::pin(connection.require_feature(GatedFeature::DiskLimits, &subject)).await?;
    }
    if matches!(changes.hosts, Some(Some(_))) {
        Box::pin(connection.require_feature(GatedFeature::IngressRoutes, &subject)).await?;
    }
    let mut item = find(&mut connection, &stack).await?;
    if has_changes {
        let old = item.of::<Stack>().cloned().unwrap_or_default();
        let request = SetStackLimitsRequest {
            request_id: text::new_id().to_vec(),
            stack: stack.clone(),
            version: old.version(),
            limits: Some(changes.apply(old.limits.unwrap_or_default())),
        };
        connection
            .change(&subject, request, Control::set_stack_limits)
            .await?;
        item = find(&mut connection, &stack).await?;
    }
    let limits = item.of::<Stack>().and_then(|stack| stack.limits.clone());
    let limits = limits.unwrap_or_default();
    app.show(|| describe(&limits, &item), || to_json(&stack, &limits, &item))?;
    for violation in &item.violations {
        let subject = text::or(&violation.service, &stack);
        app.print_stderr(&printable(&format!("warning: {subject}: {}", violation.message)));
    }
    if !item.violations.is_empty() {
        app.print_stderr(
            "no task was stopped; these services can be scaled down or removed, but cannot grow until they fit the limits",
        );
    }
    Ok(())
}

/// Fetches the limits of a stack. The result is empty if the stack has no limits.
async fn find(connection: &mut ApiConnection, stack: &str) -> Result<ListItem, CliError> {
    match connection.one(Stack::ABOUT, stack).await {
        Ok(item) if item.of::<Stack>().is_some_and(|found| found.name == stack) => Ok(item),
        Err(error) if error.code() != Code::NotFound => Err(error),
        _ => Ok(ListItem::default()),
    }
}

fn describe(limits: &StackLimits, item: &ListItem) -> String {
    let usage = item.usage.unwrap_or_default();
    let total = |limit: Option<u64>, used: u64, format: fn(u64) -> String| {
        limit.map_or(UNLIMITED.to_owned(), |limit| {
            format!("{} ({} in use)", format(limit), format(used))
        })
    };
    let list = |items: Vec<String>| text::or(&items.join(", "), "none").to_owned();
    let cpus = |millis: u64| (millis as f64 / 1_000.0).to_string();
    let priority = limits.max_priority.map(|priority| priority.to_string());
    let rows = [
        (
            "memory",
            total(limits.memory_bytes, usage.memory_bytes, text::bytes),
        ),
        ("cpus", total(limits.cpu_millis, usage.cpu_millis, cpus)),
        ("disk", total(limits.disk_bytes, usage.disk_bytes, text::bytes)),
        (
            "replicas",
            match limits.replicas {
                Some(_) => total(limits.replicas, usage.replicas, |count| count.to_string()),
                None => format!(
                    "default ({} for the stack's deployers)",
                    bulkhead_proto::limits::DEFAULT_STACK_REPLICAS
                ),
            },
        ),
        (
            "ports",
            match port_texts(limits) {
                None => "default (no new port for the stack's deployers)".to_owned(),
                Some(_) if limits.ports == Some(PortRanges::all()) => UNLIMITED.to_owned(),
                Some(ranges) => list(ranges),
            },
        ),
        (
            "hosts",
            match &limits.hosts {
                None => "default (no new host name for the stack's deployers)".to_owned(),
                Some(hosts) if hosts.patterns == [ANY_HOST] => UNLIMITED.to_owned(),
                Some(hosts) => list(hosts.patterns.clone()),
            },
        ),
        ("egress", egress_word(limits).to_owned()),
        ("sandbox", sandbox_word(limits).to_owned()),
        (
            "max-priority",
            priority.unwrap_or_else(|| "default (0 for the stack's deployers)".to_owned()),
        ),
        ("constraint", list(constraint_texts(limits))),
    ];
    rows.map(|(rule, value)| format!("{rule:<14}{}\n", printable(&value)))
        .concat()
}

/// The result of `stack limit`. A limit is null if it is not set.
#[derive(Serialize)]
struct StackLimitsJson {
    name: String,
    memory_bytes: Option<u64>,
    /// Thousandths of a CPU.
    cpu_millis: Option<u64>,
    disk_bytes: Option<u64>,
    replicas: Option<u64>,
    ports: Option<Vec<String>>,
    hosts: Option<Vec<String>>,
    egress: &'static str,
    sandbox: &'static str,
    max_priority: Option<i32>,
    constraints: Vec<String>,
    usage: Option<StackUsageJson>,
    violations: Vec<ViolationJson>,
}

#[derive(Serialize)]
struct StackUsageJson {
    memory_bytes: u64,
    cpu_millis: u64,
    disk_bytes: u64,
    replicas: u64,
}

#[derive(Serialize)]
struct ViolationJson {
    service: String,
    message: String,
}

fn to_json(stack: &str, limits: &StackLimits, item: &ListItem) -> StackLimitsJson {
    StackLimitsJson {
        name: stack.to_owned(),
        memory_bytes: limits.memory_bytes,
        cpu_millis: limits.cpu_millis,
        disk_bytes: limits.disk_bytes,
        replicas: limits.replicas,
        ports: port_texts(limits),
        hosts: limits.hosts.clone().map(|hosts| hosts.patterns),
        egress: egress_word(limits),
        sandbox: sandbox_word(limits),
        max_priority: limits.max_priority,
        constraints: constraint_texts(limits),
        usage: item.usage.map(|usage| StackUsageJson {
            memory_bytes: usage.memory_bytes,
            cpu_millis: usage.cpu_millis,
            disk_bytes: usage.disk_bytes,
            replicas: usage.replicas,
        }),
        violations: item
            .violations
            .iter()
            .map(|found| ViolationJson {
                service: found.service.clone(),
                message: found.message.clone(),
            })
            .collect(),
    }
}

fn host_limit(text: &str) -> Result<Limit<HostPatterns>, String> {
    let patterns = match text {
        "default" => return Ok(None),
        "none" => Vec::new(),
        UNLIMITED => vec![ANY_HOST.to_owned()],
        list => {
            let hosts: Result<_, _> = list.split(',').map(normalize_host).collect();
            hosts.map_err(|error| format!("{error}; {}", error.hint()))?
        }
    };
    Ok(Some(HostPatterns { patterns }))
}

fn port_texts(limits: &StackLimits) -> Option<Vec<String>> {
    Some(
        limits
            .ports
            .as_ref()?
            .ranges
            .iter()
            .map(PortRange::to_string)
            .collect(),
    )
}

fn constraint_texts(limits: &StackLimits) -> Vec<String> {
    limits
        .constraints
        .iter()
        .map(bulkhead_proto::constraint::text)
        .collect()
}

fn egress_word(limits: &StackLimits) -> &'static str {
    if limits.deny_unrestricted_egress {
        "restricted"
    } else {
        "unrestricted"
    }
}

fn sandbox_word(limits: &StackLimits) -> &'static str {
    match limits.sandbox() {
        Sandbox::Restricted => "restricted",
        Sandbox::Baseline | Sandbox::Unspecified => "baseline",
    }
}

/// Returns a parser that accepts [`UNLIMITED`] and the values that `parse` accepts.
fn limit<T: 'static>(
    parse: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<Limit<T>, String> + Clone + Send + Sync + 'static {
    move |text| (text != UNLIMITED).then(|| parse(text)).transpose()
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "expected a whole number".to_owned())
}

fn priority(text: &str) -> Result<Limit<i32>, String> {
    (text != "default").then(|| number(text)).transpose()
}

fn optional_constraint(text: &str) -> Result<Limit<Constraint>, String> {
    let parsed = (text != "none").then(|| constraint(text));
    parsed.transpose().map_err(|error| error.one_line())
}

fn port_limit(text: &str) -> Result<Limit<PortRanges>, String> {
    (text != "default").then(|| port_ranges(text)).transpose()
}

fn port_ranges(text: &str) -> Result<PortRanges, String> {
    let parse = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
        Some(PortRange { first, last }).filter(PortRange::is_valid)
    };
    let ranges = match text {
        "none" => Some(Vec::new()),
        UNLIMITED => Some(PortRanges::all().ranges),
        _ => text.split(',').map(parse).collect(),
    };
    let ranges = ranges.ok_or("expected ports from 1 to 65535 and ranges of them, such as 443,8000-8099")?;
    Ok(PortRanges { ranges })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        changes: StackLimitFlags,
    }

    fn apply(flags: &str, old: StackLimits) -> StackLimits {
        let words = std::iter::once("limit").chain(flags.split(' '));
        Command::try_parse_from(words)
            .expect("valid flags")
            .changes
            .apply(old)
    }

    #[test]
    fn stack_limit_flag_changes_only_the_limit_that_it_names() {
        let first = apply(
            "--memory 1g --disk 2g --replicas 0 --ports 443,8000-8099 --max-priority -5",
            StackLimits::default(),
        );
        assert_eq!(port_texts(&first).expect("limited"), ["443", "8000-8099"]);
        let second = apply("--memory unlimited --ports none", first);
        assert_eq!(
            (second.memory_bytes, second.replicas, second.max_priority),
            (None, Some(0), Some(-5))
        );
        assert_eq!(second.disk_bytes, Some(2 << 30));
        assert_eq!(port_texts(&second), Some(Vec::new()));
        let all = apply("--ports unlimited", second.clone());
        assert_eq!(all.ports, Some(PortRanges::all()));
        assert_eq!(apply("--ports default", all).ports, None);
        assert_eq!(apply("--reset", second), StackLimits::default());
    }

    #[test]
    fn invalid_port_range_is_rejected() {
        for text in ["", "0", "90-80", "1-65536", "80,"] {
            assert!(port_ranges(text).is_err(), "{text}");
        }
    }
}
