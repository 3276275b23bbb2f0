//! `policy`: controls which requests clients may send to a service.
//!
//! A policy file is a JSON list of permissions: `[{"permission": {"method": "GET", "resource": "/user",
//! "port": 80}, "allow": ["web"]}]`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bulkhead_client::input;
use bulkhead_client::policy_file::{HttpRequestPattern, PolicyFileEntry};
use bulkhead_client::service::UpdatedService;
use bulkhead_proto::limits;
use bulkhead_proto::policy::{self, InboundPolicy, PortAccess};
use bulkhead_proto::wire::{AccessPolicy, ListItem, Permission, Service, ServiceSpec, TrafficStats};
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::commands::{service, traffic};
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// The default port of a rule in an HTTP access policy, for a service that publishes no port.
const HTTP_PORT: u16 = 80;

/// Subcommands of `policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// Set which requests clients may send to a service, without restarting its tasks
    ///
    /// FILE is JSON: [{"permission": {"method": "GET", "resource": "/user/.*", "port": 80}, "allow": ["web"]}].
    /// The resource is a regular expression that must match the whole path, and the port is the one on which the
    /// application listens. Without a port, a permission gets the service's only published port, or 80 if it has
    /// none. A service listed in a permission may connect, and may send only the requests that its permissions
    /// allow. '@outside' matches clients of a published port. The method CONNECT with a resource like tcp/5432
    /// allows all traffic on that port.
    Set {
        /// Name or ID
        service: String,
        /// File with the policy's rules, or '-' for stdin [default: keep the current rules]
        file: Option<String>,
        /// Deny no request, and count those that would be denied; see 'bulkhead traffic --denied'. Meanwhile,
        /// every client may send any request to the ports that --allow-from or its permissions name
        #[arg(long)]
        audit: bool,
    },
    /// Print the permissions of a service in the format of 'policy set'
    Show {
        /// Name or ID
        service: String,
    },
    /// List the services that have a policy
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filters: FilterArgs,
    },
    /// Remove the policy of services: clients in --allow-from may then send any request, and clients listed
    /// only in the policy may no longer connect
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or IDs
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Explain whether a service or a policy file allows a client's request; exits with 8 if not
    #[command(group(ArgGroup::new("policy").required(true)))]
    Check {
        /// Check the request against this service's current settings
        #[arg(long, group = "policy")]
        service: Option<String>,
        /// Check the request against this policy file, or '-' for stdin. This needs no cluster
        #[arg(long, group = "policy")]
        file: Option<String>,
        /// The client: a service name, or @outside for clients of published ports
        #[arg(value_name = "CLIENT")]
        caller: String,
        #[command(flatten)]
        request: PolicyRequestArgs,
    },
    /// Old spelling of 'policy check --file'
    #[command(hide = true)]
    Test {
        /// The policy file, or '-' for stdin
        file: String,
        /// The client: a service name, or @outside for clients of published ports
        caller: String,
        #[command(flatten)]
        request: PolicyRequestArgs,
    },
    /// Old spelling of 'policy check --service'
    #[command(hide = true)]
    Why {
        /// The client: a service name, or @outside for clients of published ports
        caller: String,
        /// The destination service
        service: String,
        #[command(flatten)]
        request: PolicyRequestArgs,
    },
    /// Suggest permissions for the requests that a service has received; review them before 'policy set'
    Suggest {
        /// Name or ID
        service: String,
    },
}

/// Arguments that describe the request to evaluate against a traffic policy.
#[derive(Debug, Args)]
pub(crate) struct PolicyRequestArgs {
    /// HTTP method, like GET
    #[arg(value_parser = method)]
    method: String,
    /// Request path, like /user/7
    path: String,
    /// The port on which the application listens [default: that of a permission that allows the request, or 80]
    #[arg(long)]
    port: Option<u16>,
}

fn method(text: &str) -> Result<String, String> {
    policy::check_method(text).map_err(|error| format!("{error}; {}", error.hint()))?;
    Ok(text.to_owned())
}

pub(crate) async fn run(command: PolicyCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        PolicyCommand::Set { service, file, audit } => {
            let permissions = file.map(|file| read(&file)).transpose()?;
            let change = |spec: &mut ServiceSpec| set(spec, permissions.clone(), audit);
            let UpdatedService { spec, response, .. } =
                Box::pin(service::send_update(&mut app.connect()?, &service, change)).await?;
            app.show_name(&ObjectName::new(&response.id, &spec.name))?;
            if permissions.iter().flatten().any(lacks_port) {
                let port = default_port(&spec)?;
                app.info(&format!(
                    "permissions without a \"port\" apply only to port {port} of the service's tasks"
                ));
            }
            app.info(
                &match (audit, spec.policy.unwrap_or_default().permissions.len()) {
                    (true, _) => "audit mode: no request is denied".to_owned(),
                    (false, 1) => "enforced: one permission".to_owned(),
                    (false, count) => format!("enforced: {count} permissions"),
                },
            );
        }
        PolicyCommand::Show { service } => {
            let policy = fetch_spec(app, &service).await?.policy.unwrap_or_default();
            if policy.audit {
                app.info("audit mode: no request is denied");
            }
            show_policy_file(app, &policy.permissions)?;
        }
        PolicyCommand::Ls { filters } => ls(app, &filters).await?,
        PolicyCommand::Rm { services } => {
            let mut connection = app.connect()?;
            for service in services {
                let UpdatedService { spec, response, .. } =
                    Box::pin(service::send_update(&mut connection, &service, remove)).await?;
                app.show_item_name(&ObjectName::new(&response.id, spec.name))?;
            }
        }
        PolicyCommand::Check {
            file: Some(file),
            caller,
            request,
            ..
        }
        | PolicyCommand::Test {
            file,
            caller,
            request,
        } => {
            return show_decision(app, &file, evaluate_file(read(&file)?, &caller, &request));
        }
        PolicyCommand::Check {
            service: Some(service),
            caller,
            request,
            ..
        }
        | PolicyCommand::Why {
            caller,
            service,
            request,
        } => {
            let decision = evaluate_in_cluster(app, &service, &caller, &request).await?;
            return show_decision(app, &service, decision);
        }
        PolicyCommand::Check { .. } => unreachable!("clap requires --service or --file"),
        PolicyCommand::Suggest { service } => suggest(app, service).await?,
    }
    Ok(Exit::Done)
}

/// Fetches the newest spec of a service.
async fn fetch_spec(app: &CliInvocation<'_>, service: &str) -> Result<ServiceSpec, CliError> {
    Ok(service::newest(&app.connect()?.get(service).await?))
}

fn remove(spec: &mut ServiceSpec) -> Result<(), CliError> {
    let subject = format!("service {}", spec.name);
    let help = "'bulkhead policy ls' lists the services that have a policy";
    let none = || CliError::new(Code::NotFound, subject, "the service has no policy", help);
    spec.policy.take().map(drop).ok_or_else(none)
}

fn set(spec: &mut ServiceSpec, permissions: Option<Vec<Permission>>, audit: bool) -> Result<(), CliError> {
    let known = spec.policy.take().map(|policy| policy.permissions);
    let mut permissions = permissions.or(known).unwrap_or_default();
    for permission in permissions.iter_mut().filter(|permission| lacks_port(permission)) {
        permission.port = default_port(spec)?;
    }
    if permissions.is_empty() && !audit {
        let subject = format!("service {}", spec.name);
        let why = "the service has no permissions, and no file with permissions was given";
        let help = "specify a file with permissions, or record requests first with --audit";
        return Err(CliError::new(Code::BadField, subject, why, help));
    }
    spec.policy = Some(AccessPolicy { permissions, audit });
    Ok(())
}

fn lacks_port(permission: &Permission) -> bool {
    permission.method != policy::CONNECT && permission.port == 0
}

/// Returns the default port for the rules of an HTTP access policy. The port is stored in each rule, so
/// publishing another port later does not change what the policy allows.
fn default_port(spec: &ServiceSpec) -> Result<u32, CliError> {
    let published = spec.ports.iter().filter(|port| !port.udp);
    let targets: BTreeSet<u32> = published.map(|port| port.target).collect();
    if targets.len() > 1 {
        let subject = format!("service {}", spec.name);
        let why = "a permission has no port, and the service publishes several";
        let help = policy::PermissionError::MissingPort.hint();
        return Err(CliError::new(Code::BadField, subject, why, help));
    }
    Ok(targets.first().copied().unwrap_or(HTTP_PORT.into()))
}

fn read(file: &str) -> Result<Vec<Permission>, CliError> {
    let text = input::read_required(Path::new(file), limits::MAX_SPEC_BYTES)?;
    let text = String::from_utf8(text);
    let text = text.map_err(|_| {
        CliError::new(
            Code::Unreadable,
            file,
            "the file is not valid UTF-8",
            "check the path",
        )
    })?;
    parse(file, &text)
}

/// Parses the rules of an HTTP access policy, and reports all validation errors together.
fn parse(subject: &str, text: &str) -> Result<Vec<Permission>, CliError> {
    let bad = |reason: String, help: &str| CliError::new(Code::BadField, subject, reason, help);
    let syntax_hint =
        r#"write [{"permission": {"method": "GET", "resource": "/user", "port": 80}, "allow": ["web"]}]"#;
    let entries: Vec<PolicyFileEntry> =
        serde_json::from_str(text).map_err(|error| bad(error.to_string(), syntax_hint))?;
    let errors = entries.iter().zip(1..).filter_map(|(entry, number)| {
        let HttpRequestPattern {
            method,
            resource,
            port,
        } = &entry.permission;
        let port = port.map_or(Ok(()), |port| policy::check_port(method, port.get().into()));
        let error = policy::check(method, resource).and(port).err()?;
        Some((format!("permission {number}: {error}"), error.hint()))
    });
    let (reasons, hints): (Vec<_>, Vec<_>) = errors.unzip();
    if let Some(hint) = hints.first() {
        return Err(bad(reasons.join("; "), hint));
    }
    let permission = |entry: PolicyFileEntry| Permission {
        method: entry.permission.method,
        resource: entry.permission.resource,
        port: entry.permission.port.map_or(0, |port| port.get().into()),
        allow: entry.allow,
    };
    Ok(entries.into_iter().map(permission).collect())
}

fn show_policy_file(app: &mut CliInvocation<'_>, permissions: &[Permission]) -> Result<(), CliError> {
    app.show(
        || format_policy_file(permissions),
        || Vec::from_iter(permissions.iter().map(PolicyFileEntry::of)),
    )
}

/// Prints the decision of a policy. `subject` is the name of the service or the file.
fn show_decision(
    app: &mut CliInvocation<'_>,
    subject: &str,
    (exit, reason): PolicyDecision,
) -> Result<Exit, CliError> {
    #[derive(Serialize)]
    struct CheckResult<'a> {
        subject: &'a str,
        allowed: bool,
        reason: &'a str,
    }
    let result = CheckResult {
        subject,
        allowed: exit == Exit::Done,
        reason: &reason,
    };
    app.show(|| format!("{subject}: {reason}\n"), || result)?;
    Ok(exit)
}

/// Formats permissions as a policy file, one per line.
fn format_policy_file(permissions: &[Permission]) -> String {
    let line = |permission: &Permission| {
        serde_json::to_string(&PolicyFileEntry::of(permission)).expect("strings serialize to JSON")
    };
    let lines: Vec<_> = permissions
        .iter()
        .map(|permission| format!("  {}", line(permission)))
        .collect();
    if lines.is_empty() {
        "[]\n".into()
    } else {
        format!("[\n{}\n]\n", lines.join(",\n"))
    }
}

/// Evaluates a client's request against a service's current configuration.
async fn evaluate_in_cluster(
    app: &CliInvocation<'_>,
    service: &str,
    caller: &str,
    request: &PolicyRequestArgs,
) -> Result<PolicyDecision, CliError> {
    let spec = fetch_spec(app, service).await?;
    let permissions = spec.policy.as_ref().map_or(&[][..], |policy| &policy.permissions);
    if caller == policy::EXTERNAL_CLIENT {
        let inbound = InboundPolicy::new(&[], spec.policy.as_ref());
        let port = port_of(request, &inbound, permissions, caller);
        return Ok(verdict(&inbound, caller, port, request));
    }
    let client = fetch_spec(app, caller).await?;
    let (caller, name) = (&client.name, &spec.name);
    let inbound = InboundPolicy::between(&client, &spec);
    let port = port_of(request, &inbound, permissions, caller);
    // Without --port, the question is whether the request is allowed on any port.
    let is_open_question = request.port.is_none() && !inbound.has_permissions_for(caller);
    let is_declared = client.upstreams.iter().any(|upstream| {
        upstream.service == *name && (is_open_question || [0, port.into()].contains(&upstream.port))
    });
    Ok(match verdict(&inbound, caller, port, request) {
        (Exit::Done, _) if !is_declared && !policy::share_network(&client, &spec) => {
            let why = format!("'{name}' would allow it, but '{caller}' has no --upstream {name}:{port}");
            (Exit::Denied, format!("denied: {why}"))
        }
        judged => judged,
    })
}

/// Evaluates a request against the permissions alone, ignoring the service's other settings.
fn evaluate_file(
    mut permissions: Vec<Permission>,
    caller: &str,
    request: &PolicyRequestArgs,
) -> PolicyDecision {
    for permission in permissions.iter_mut().filter(|permission| lacks_port(permission)) {
        permission.port = HTTP_PORT.into();
    }
    let policy = AccessPolicy {
        permissions,
        audit: false,
    };
    let inbound = InboundPolicy::new(&[], Some(&policy));
    if caller != policy::EXTERNAL_CLIENT && !inbound.has_permissions_for(caller) {
        let why =
            "the client may send any request if the service lists it in --allow-from, and none otherwise";
        return (Exit::Denied, format!("no permission names '{caller}': {why}"));
    }
    let port = port_of(request, &inbound, &policy.permissions, caller);
    verdict(&inbound, caller, port, request)
}

/// Returns the port on which to check a request against the access policy. Without `--port`, chooses a port
/// on which the policy allows the request, if there is one.
fn port_of(
    request: &PolicyRequestArgs,
    inbound: &InboundPolicy,
    permissions: &[Permission],
    caller: &str,
) -> u16 {
    let path = policy::resource(request.path.split('?').next().unwrap_or_default()).unwrap_or_default();
    let is_allowed = |port: &u16| {
        inbound.would_allow(
            caller,
            &policy::port_resource(*port, false),
            &request.method,
            &path,
        )
    };
    let named = permissions
        .iter()
        .filter_map(|permission| u16::try_from(permission.port).ok());
    let mut candidates = named
        .filter(|port| *port != 0)
        .chain(inbound.listed_ports(caller));
    let given = request
        .port
        .or_else(|| policy::port_number(&request.path).filter(|_| request.method == policy::CONNECT));
    given.or_else(|| candidates.find(is_allowed)).unwrap_or(HTTP_PORT)
}

/// The result of checking a request against a policy: the exit code for "allowed" or "denied", and an
/// explanation.
type PolicyDecision = (Exit, String);

fn verdict(inbound: &InboundPolicy, caller: &str, port: u16, request: &PolicyRequestArgs) -> PolicyDecision {
    let (method, path) = (&request.method, &request.path);
    let whole = method == policy::CONNECT;
    let port_resource = if whole {
        path.clone()
    } else {
        policy::port_resource(port, false)
    };
    let access = match caller {
        policy::EXTERNAL_CLIENT => inbound.external_access(&port_resource),
        caller => inbound.access(caller, &port_resource),
    };
    let allowed = |why: String| (Exit::Done, format!("allowed{why}"));
    let denied = |why: String| (Exit::Denied, format!("denied{why}"));
    if !inbound.has_permissions_for(caller) {
        return match access {
            PortAccess::Denied => denied(format!(": '{caller}' may not connect to port {port}")),
            _ if caller == policy::EXTERNAL_CLIENT => {
                allowed(": no permission restricts clients of a published port".into())
            }
            _ => allowed(format!(": '{caller}' may send anything on {port_resource}")),
        };
    }
    let resource = if whole {
        Ok(path.clone().into_bytes())
    } else {
        policy::resource(path.split('?').next().unwrap_or_default())
    };
    let by = resource
        .as_ref()
        .ok()
        .and_then(|path| inbound.find_permission(caller, &port_resource, method, path));
    let ports = inbound.connect_resources(caller).join(", ");
    match (access, by, resource) {
        (PortAccess::Audited, Some(by), _) => {
            allowed(format!(" by permission {}; the policy is in audit mode", by + 1))
        }
        (PortAccess::Audited, None, _) => {
            allowed(" while the policy is in audit mode; no permission matches".into())
        }
        (_, Some(by), _) => allowed(format!(" by permission {} on {port_resource}", by + 1)),
        (PortAccess::Any, None, _) => allowed(format!(": '{caller}' may send anything on {port_resource}")),
        (_, None, Err(error)) => denied(format!(": the request cannot be evaluated, {error}")),
        (..) if !whole && request.port.is_none() && !ports.is_empty() => denied(format!(
            ", except on {ports}, where '{caller}' may send anything; use --port to check one"
        )),
        (..) => denied(format!(
            ": no permission allows '{caller}' to {method} {path} on {port_resource}"
        )),
    }
}

/// A service's policy in `policy ls`.
#[derive(Serialize)]
struct PolicySummary<'a> {
    service: &'a str,
    mode: &'static str,
    permissions: usize,
    /// The clients that any permission allows, separated by spaces.
    clients: &'a str,
}

async fn ls(app: &mut CliInvocation<'_>, filters: &FilterArgs) -> Result<(), CliError> {
    let services = service::all(app).await?;
    let row = |summary: &ListItem| {
        let (service, spec) = (summary.of::<Service>()?, service::spec_of(summary));
        let policy = spec.policy.as_ref()?;
        let mode = if policy.audit { "audit" } else { "enforced" };
        let callers: BTreeSet<&String> = policy
            .permissions
            .iter()
            .flat_map(|permission| &permission.allow)
            .collect();
        let callers: Vec<&str> = callers.into_iter().map(String::as_str).collect();
        let callers = callers.join(" ");
        let permissions = policy.permissions.len();
        Some(OutputTableRow {
            id: text::id(&service.id),
            json: to_value(PolicySummary {
                service: &spec.name,
                mode,
                permissions,
                clients: &callers,
            }),
            cells: vec![spec.name.clone(), mode.into(), permissions.to_string(), callers],
        })
    };
    let listing = OutputTable {
        headers: &["SERVICE", "MODE", "PERMISSIONS", "CLIENTS"],
        keys: &["service", "mode"],
        rows: services.iter().filter_map(row).collect(),
    };
    app.list(listing, filters)
}

async fn suggest(app: &mut CliInvocation<'_>, service: String) -> Result<(), CliError> {
    let name = fetch_spec(app, &service).await?.name;
    let response = traffic::fetch_stats(app, name.clone()).await?;
    let permissions = suggest_permissions(&name, &response.stats);
    let inbound_stats = || response.stats.iter().filter(|stats| stats.destination == name);
    if inbound_stats().any(|stats| stats.request == "…") {
        app.info(
            "some clients sent more kinds of requests than can be recorded separately: add permissions for \
         those",
        );
    }
    if permissions.is_empty() {
        let help =
            format!("run 'bulkhead policy set {name} --audit' and let its clients send traffic for a while");
        let (subject, why) = (
            format!("service {name}"),
            "no request to the service has been recorded",
        );
        return Err(CliError::new(Code::NotFound, subject, why, help));
    }
    for traffic in inbound_stats().filter(|stats| is_opaque_on_http_port(stats, inbound_stats())) {
        let (caller, port) = (&traffic.source, traffic.port);
        app.info(&format!(
            "'{caller}' also used a protocol other than HTTP on port {port}: it is omitted, because a \
             permission for it would allow any request"
        ));
    }
    let mut allowed = permissions.iter().flat_map(|permission| &permission.allow);
    if allowed.any(|client| client == policy::EXTERNAL_CLIENT) {
        app.info("published ports accept only what permissions for '@outside' allow; with no such permission, they accept everything");
    }
    for missing in &response.missing {
        app.info(&format!("no response from: {missing}"));
    }
    show_policy_file(app, &permissions)
}

/// Suggests policy permissions based on the requests that a service has accepted. Each distinct kind of
/// request gives one permission, which lists all clients that sent such a request.
fn suggest_permissions(service: &str, seen: &[TrafficStats]) -> Vec<Permission> {
    let mut callers: BTreeMap<(String, String, u32), BTreeSet<String>> = BTreeMap::new();
    let seen = || {
        seen.iter()
            .filter(|stats| stats.destination == service && stats.allowed > 0)
    };
    for traffic in seen().filter(|stats| !is_opaque_on_http_port(stats, seen())) {
        let Some((method, resource)) = permission_for(traffic) else {
            continue;
        };
        let caller = match traffic.source.as_str() {
            "" => policy::EXTERNAL_CLIENT,
            caller => caller,
        };
        let port = if method == policy::CONNECT {
            0
        } else {
            traffic.port
        };
        let allowed = callers.entry((resource, method, port)).or_default();
        allowed.insert(caller.to_owned());
    }
    let permission = |((resource, method, port), allow): (_, BTreeSet<String>)| Permission {
        port,
        method,
        resource,
        allow: allow.into_iter().collect(),
    };
    callers.into_iter().map(permission).collect()
}

/// Returns the method and resource of a permission for this traffic, or `None` if its requests were not
/// inspected.
fn permission_for(traffic: &TrafficStats) -> Option<(String, String)> {
    let datagrams = || policy::port_resource(traffic.port.try_into().unwrap_or(0), true);
    let (method, resource) = match traffic.request.split_once(' ') {
        Some((policy::CONNECT, subject)) => (policy::CONNECT, subject.to_owned()),
        Some((method, syntax_hint)) => (method, policy::pattern(syntax_hint)),
        None if traffic.request == "UDP" => (policy::CONNECT, datagrams()),
        None => return None,
    };
    Some((method.to_owned(), resource))
}

/// Returns whether a client sent non-HTTP traffic to a port to which it also sends HTTP requests. A policy
/// rule that allowed this traffic would allow any request.
fn is_opaque_on_http_port<'a>(
    traffic: &TrafficStats,
    mut seen: impl Iterator<Item = &'a TrafficStats>,
) -> bool {
    let is_whole = |stats: &TrafficStats| stats.request.starts_with(policy::CONNECT);
    let is_request = |stats: &TrafficStats| stats.request.contains(' ') && !is_whole(stats);
    is_whole(traffic)
        && seen
            .any(|stats| (&stats.source, stats.port) == (&traffic.source, traffic.port) && is_request(stats))
}

#[cfg(test)]
mod tests;
