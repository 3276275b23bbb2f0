//! `policy`: which requests others may send to a service.
//!
//! The file is a list of permissions as people read them: `[{"permission": {"method": "GET", "resource": "/user"}, "allow": ["web"]}]`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use bulkhead_proto::limits;
use bulkhead_proto::policy::{self, Access, Say};
use bulkhead_proto::wire::{AccessPolicy, Listed, Permission, SeenCall, Service, ServiceSpec};
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::app::App;
use crate::output::{Filters, Listing, Row, text};
use crate::refusal::{Code, Exit, Refusal};
use crate::{calls, input, service};

/// What can be done with policies.
#[derive(Debug, Subcommand)]
pub(crate) enum PolicyVerb {
    /// Says which requests others may send to a service. Its tasks run on
    ///
    /// FILE is JSON: [{"permission": {"method": "GET", "resource": "/user/.*"}, "allow": ["web"]}]. The resource is a regular
    /// expression for the whole path. A service that a permission names may call, and send what its permissions allow, nothing else.
    /// '@outside' stands for whoever comes by a published port; the method CONNECT with a resource like tcp/5432 allows everything on
    /// that port.
    Set {
        /// Name or id
        service: String,
        /// File with the permissions, '-' for stdin. Without it the service keeps those that it has
        file: Option<String>,
        /// Refuses no request, and counts what would be refused: 'bulkhead calls --refused' shows it. Every service that --allow-from
        /// or a permission names may send anything meanwhile
        #[arg(long)]
        audit: bool,
    },
    /// Prints the permissions of a service, as 'policy set' reads them
    Show {
        /// Name or id
        service: String,
    },
    /// Lists the services that have a policy
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        filters: Filters,
    },
    /// Removes the policy of services: callers in --allow-from may then send any request, and callers that only the policy named may no longer call
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true, value_name = "SERVICE")]
        services: Vec<String>,
    },
    /// Says whether a file of permissions allows a request; exits with 8 if not
    Test {
        /// The permissions, '-' for stdin
        file: String,
        /// The caller: a service, or @outside
        caller: String,
        #[command(flatten)]
        request: Request,
    },
    /// Says whether a service lets another one send a request, and why; exits with 8 if not
    Why {
        /// The caller: a service, or @outside
        caller: String,
        /// The service that is called
        service: String,
        #[command(flatten)]
        request: Request,
    },
    /// Suggests permissions for the requests that a service has received; review them before 'policy set'
    Suggest {
        /// Name or id
        service: String,
    },
}

/// The request that a question is about.
#[derive(Debug, Args)]
pub(crate) struct Request {
    /// Like GET
    #[arg(value_parser = method)]
    method: String,
    /// Like /user/7
    path: String,
    /// The service's port; it matters if a CONNECT permission allows everything on one port
    #[arg(long)]
    port: Option<u16>,
}

fn method(text: &str) -> Result<String, String> {
    policy::check_method(text).map_err(|error| format!("{error}; {}", error.hint()))?;
    Ok(text.to_owned())
}

pub(crate) async fn run(verb: PolicyVerb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    match verb {
        PolicyVerb::Set { service, file, audit } => {
            let permissions = file.map(|file| read(&file)).transpose()?;
            let change = |spec: &mut ServiceSpec| set(spec, permissions.clone(), audit);
            let spec = service::apply(&mut app.connect()?, &service, change).await?;
            app.print(&format!("{}\n", spec.name))?;
            app.say(
                &match (audit, spec.policy.unwrap_or_default().permissions.len()) {
                    (true, _) => "in audit: no request is refused".to_owned(),
                    (false, 1) => "enforced: one permission".to_owned(),
                    (false, count) => format!("enforced: {count} permissions"),
                },
            );
        }
        PolicyVerb::Show { service } => {
            let policy = of(app, &service).await?.policy.unwrap_or_default();
            if policy.audit {
                app.say("in audit: no request is refused");
            }
            app.print(&written(&policy.permissions))?;
        }
        PolicyVerb::Ls { filters } => ls(app, &filters).await?,
        PolicyVerb::Rm { services } => {
            let mut connection = app.connect()?;
            for service in services {
                let spec = service::apply(&mut connection, &service, remove).await?;
                app.print(&format!("{}\n", spec.name))?;
            }
        }
        PolicyVerb::Test {
            file,
            caller,
            request,
        } => {
            let (exit, why) = tested(read(&file)?, &caller, &request);
            app.print(&format!("{file}: {why}\n"))?;
            return Ok(exit);
        }
        PolicyVerb::Why {
            caller,
            service,
            request,
        } => {
            let (exit, why) = why(app, &service, &caller, &request).await?;
            app.print(&format!("{service}: {why}\n"))?;
            return Ok(exit);
        }
        PolicyVerb::Suggest { service } => suggest(app, service).await?,
    }
    Ok(Exit::Done)
}

/// The newest spec of a service.
async fn of(app: &App<'_>, service: &str) -> Result<ServiceSpec, Refusal> {
    Ok(service::newest(&app.connect()?.get(service).await?))
}

fn remove(spec: &mut ServiceSpec) -> Result<(), Refusal> {
    let place = format!("service {}", spec.name);
    let help = "'bulkhead policy ls' shows which have one";
    let none = || Refusal::new(Code::NotFound, place, "it has no policy", help);
    spec.policy.take().map(drop).ok_or_else(none)
}

fn set(spec: &mut ServiceSpec, permissions: Option<Vec<Permission>>, audit: bool) -> Result<(), Refusal> {
    let known = spec.policy.take().map(|it| it.permissions);
    let permissions = permissions.or(known).unwrap_or_default();
    if permissions.is_empty() && !audit {
        let place = format!("service {}", spec.name);
        let why = "the service has no permissions, and no file with permissions was given";
        let help = "name a file with permissions, or let requests be looked at first with --audit";
        return Err(Refusal::new(Code::BadField, place, why, help));
    }
    spec.policy = Some(AccessPolicy { permissions, audit });
    Ok(())
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    permission: Requests,
    allow: Vec<String>,
}

impl Entry {
    fn of(it: &Permission) -> Self {
        let (method, resource) = (it.method.clone(), it.resource.clone());
        Self {
            permission: Requests { method, resource },
            allow: it.allow.clone(),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Requests {
    method: String,
    resource: String,
}

fn read(file: &str) -> Result<Vec<Permission>, Refusal> {
    let text = input::needed(Path::new(file), limits::SPEC_BYTES)?;
    let text = String::from_utf8(text);
    let text = text.map_err(|_| Refusal::new(Code::Unreadable, file, "it is not UTF-8", "check the path"))?;
    parse(file, &text)
}

/// Reads permissions, and says all that is wrong with them at once.
fn parse(place: &str, text: &str) -> Result<Vec<Permission>, Refusal> {
    let bad = |reason: String, help: &str| Refusal::new(Code::BadField, place, reason, help);
    let shape = r#"write [{"permission": {"method": "GET", "resource": "/user"}, "allow": ["web"]}]"#;
    let entries: Vec<Entry> = serde_json::from_str(text).map_err(|error| bad(error.to_string(), shape))?;
    let wrong = entries.iter().zip(1..).filter_map(|(entry, number)| {
        let error = policy::check(&entry.permission.method, &entry.permission.resource).err()?;
        Some((format!("permission {number}: {error}"), error.hint()))
    });
    let (reasons, hints): (Vec<_>, Vec<_>) = wrong.unzip();
    if let Some(hint) = hints.first() {
        return Err(bad(reasons.join("; "), hint));
    }
    let permission = |it: Entry| Permission {
        method: it.permission.method,
        resource: it.permission.resource,
        allow: it.allow,
    };
    Ok(entries.into_iter().map(permission).collect())
}

/// Permissions as scripts read them, which is as a file has them.
pub(crate) fn json(permissions: &[Permission]) -> Value {
    permissions.iter().map(|it| json!(Entry::of(it))).collect()
}

/// Permissions as a file has them: one on each line.
fn written(permissions: &[Permission]) -> String {
    let line = |it: &Permission| serde_json::to_string(&Entry::of(it)).expect("text makes JSON");
    let lines: Vec<_> = permissions.iter().map(|it| format!("  {}", line(it))).collect();
    match lines.is_empty() {
        true => "[]\n".into(),
        false => format!("[\n{}\n]\n", lines.join(",\n")),
    }
}

/// What a service says to another one's request.
async fn why(app: &App<'_>, service: &str, caller: &str, request: &Request) -> Result<Verdict, Refusal> {
    let spec = of(app, service).await?;
    let say = Say::new(&spec.callers, spec.policy.as_ref());
    if caller == policy::OUTSIDE {
        return Ok(verdict(&say, caller, request));
    }
    let caller = of(app, caller).await?;
    Ok(match verdict(&say, &caller.name, request) {
        (Exit::Done, _) if !caller.calls.iter().any(|it| it.service == spec.name) => {
            let caller = &caller.name;
            let name = &spec.name;
            let why = format!("'{name}' would allow it, but '{caller}' has no --calls {name}");
            (Exit::Denied, format!("refused: {why}"))
        }
        judged => judged,
    })
}

/// What a file says to a request, whatever else the service has.
fn tested(permissions: Vec<Permission>, caller: &str, request: &Request) -> Verdict {
    let policy = AccessPolicy {
        permissions,
        audit: false,
    };
    let say = Say::new(&[], Some(&policy));
    if caller != policy::OUTSIDE && !say.names(caller) {
        let why = "it may send anything if the service has it in --allow-from, and otherwise nothing";
        return (Exit::Denied, format!("no permission names '{caller}': {why}"));
    }
    verdict(&say, caller, request)
}

/// Whether a request is allowed, as an exit code, and why.
type Verdict = (Exit, String);

fn verdict(say: &Say, caller: &str, request: &Request) -> Verdict {
    let Request { method, path, port } = request;
    let whole = method == policy::CONNECT;
    let place = match whole {
        true => path.clone(),
        false => policy::place(port.unwrap_or(0), false),
    };
    let access = match caller {
        policy::OUTSIDE => say.outside(&place),
        caller => say.access(caller, &place),
    };
    let allowed = |why: String| (Exit::Done, format!("allowed{why}"));
    let refused = |why: String| (Exit::Denied, format!("refused{why}"));
    if !say.names(caller) {
        return match access {
            Access::Refused => refused(format!(": '{caller}' may not call it at all")),
            _ if caller == policy::OUTSIDE => {
                allowed(": no permission is for those that come by a published port".into())
            }
            _ => allowed(": its --allow-from lets this service send anything".into()),
        };
    }
    let resource = match whole {
        true => Ok(path.clone().into_bytes()),
        false => policy::resource(path.split('?').next().unwrap_or_default()),
    };
    let by = resource.as_ref().ok().and_then(|it| say.lets(caller, method, it));
    let ports = say.whole_ports(caller).join(", ");
    match (access, by, resource) {
        (Access::Watched, Some(by), _) => {
            allowed(format!(" by permission {}; the policy is in audit", by + 1))
        }
        (Access::Watched, None, _) => allowed(" while the policy is in audit; no permission lets it".into()),
        (_, Some(by), _) => allowed(format!(" by permission {}", by + 1)),
        (Access::Any, None, _) => allowed(format!(": '{caller}' may send anything on {place}")),
        (_, None, Err(error)) => refused(format!(": the path cannot be judged, {error}")),
        (..) if !whole && port.is_none() && !ports.is_empty() => refused(format!(
            ", except on {ports}, where '{caller}' may send anything; --port asks about one"
        )),
        (..) => refused(format!(": no permission lets '{caller}' {method} {path}")),
    }
}

async fn ls(app: &mut App<'_>, filters: &Filters) -> Result<(), Refusal> {
    let services = service::all(app).await?;
    let row = |summary: &Listed| {
        let (service, spec) = (summary.of::<Service>()?, service::spec_of(summary));
        let policy = spec.policy.as_ref()?;
        let mode = if policy.audit { "audit" } else { "enforced" };
        let callers: BTreeSet<&String> = policy.permissions.iter().flat_map(|it| &it.allow).collect();
        let callers: Vec<&str> = callers.into_iter().map(String::as_str).collect();
        let callers = callers.join(" ");
        let permissions = policy.permissions.len();
        Some(Row {
            id: text::id(&service.id),
            json: json!({ "service": spec.name, "mode": mode, "permissions": permissions, "callers": callers }),
            cells: vec![spec.name.clone(), mode.into(), permissions.to_string(), callers],
        })
    };
    let listing = Listing {
        headers: &["SERVICE", "MODE", "PERMISSIONS", "CALLERS"],
        keys: &["service", "mode"],
        rows: services.iter().filter_map(row).collect(),
    };
    app.list(listing, filters)
}

async fn suggest(app: &mut App<'_>, service: String) -> Result<(), Refusal> {
    let name = of(app, &service).await?.name;
    let answer = calls::ask(app, name.clone()).await?;
    let permissions = suggested(&name, &answer.calls);
    let to_it = || answer.calls.iter().filter(|it| it.called == name);
    if to_it().any(|it| it.request == "…") {
        app.say("some callers sent requests of more kinds than can be recorded separately: add permissions for those");
    }
    if permissions.is_empty() {
        let help = format!("let its callers work for a while after 'bulkhead policy set {name} --audit'");
        let (place, why) = (
            format!("service {name}"),
            "no request to the service has been recorded",
        );
        return Err(Refusal::new(Code::NotFound, place, why, help));
    }
    for call in to_it().filter(|it| is_beside_requests(it, to_it())) {
        let (caller, port) = (&call.caller, call.port);
        app.say(&format!(
            "'{caller}' also used another protocol than HTTP on port {port}: that is left out, since a permission for it would allow any request"
        ));
    }
    let mut allowed = permissions.iter().flat_map(|it| &it.allow);
    if allowed.any(|it| it == policy::OUTSIDE) {
        app.say("published ports accept only what permissions for '@outside' allow; with no such permission, they accept everything");
    }
    for missing in &answer.missing {
        app.say(&format!("no answer from: {missing}"));
    }
    app.print(&written(&permissions))
}

/// Permissions for what a service was sent and did not refuse: each kind of request, for all that sent it.
fn suggested(service: &str, seen: &[SeenCall]) -> Vec<Permission> {
    let mut callers: BTreeMap<(String, String), BTreeSet<String>> = BTreeMap::new();
    let seen = || seen.iter().filter(|it| it.called == service && it.passed > 0);
    for call in seen().filter(|it| !is_beside_requests(it, seen())) {
        let Some((method, resource)) = permitting(call) else {
            continue;
        };
        let caller = match call.caller.as_str() {
            "" => policy::OUTSIDE,
            caller => caller,
        };
        let allowed = callers.entry((resource, method)).or_default();
        allowed.insert(caller.to_owned());
    }
    let permission = |((resource, method), allow): (_, BTreeSet<String>)| Permission {
        method,
        resource,
        allow: allow.into_iter().collect(),
    };
    callers.into_iter().map(permission).collect()
}

/// Method and resource of a permission for such calls; nothing where nobody looked at what was said.
fn permitting(call: &SeenCall) -> Option<(String, String)> {
    let datagrams = || policy::place(call.port.try_into().unwrap_or(0), true);
    let (method, resource) = match call.request.split_once(' ') {
        Some((policy::CONNECT, place)) => (policy::CONNECT, place.to_owned()),
        Some((method, shape)) => (method, policy::pattern(shape)),
        None if call.request == "UDP" => (policy::CONNECT, datagrams()),
        None => return None,
    };
    Some((method.to_owned(), resource))
}

/// Whether a caller said something else on a port to which it sends HTTP requests as well. A permission for that would let it send any request.
fn is_beside_requests<'a>(call: &SeenCall, mut seen: impl Iterator<Item = &'a SeenCall>) -> bool {
    let is_whole = |it: &SeenCall| it.request.starts_with(policy::CONNECT);
    let is_request = |it: &SeenCall| it.request.contains(' ') && !is_whole(it);
    is_whole(call) && seen.any(|it| (&it.caller, it.port) == (&call.caller, call.port) && is_request(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As it stands on the slide of the talk "Orchestrating Least Privilege", line ends and all.
    const SLIDE: &str = r#"[ { "permission":
    { "method": "GET", "resource": "/user" },
    "allow": [ "web", "fulfillment", "payments" ] },
  { "permission":
    { "method": "POST", "resource": "/user" },
    "allow": [ "signup", "web" ] },
  { "permission":
    { "method": "DELETE", "resource": "/user/.*" },
    "allow": [ "web" ]
  } ]"#;

    fn ask(say: &Say, line: &str) -> (Exit, String) {
        let [caller, method, path] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("three words");
        };
        let [method, path] = [method, path].map(str::to_owned);
        let port = None;
        verdict(say, caller, &Request { method, path, port })
    }

    #[test]
    fn a_policy_is_read_as_it_is_written_and_answers_questions() {
        let permissions = parse("policy.json", SLIDE).expect("permissions");
        assert_eq!(
            parse("again", &written(&permissions)).expect("permissions"),
            permissions
        );
        let policy = AccessPolicy {
            permissions,
            audit: false,
        };
        let say = Say::new(&["old".into()], Some(&policy));
        for (line, exit, why) in [
            ("web GET /user?page=2", Exit::Done, "allowed by permission 1"),
            ("web DELETE /user/7", Exit::Done, "allowed by permission 3"),
            (
                "payments DELETE /user/7",
                Exit::Denied,
                "refused: no permission lets 'payments' DELETE /user/7",
            ),
            (
                "stranger GET /user",
                Exit::Denied,
                "refused: 'stranger' may not call it at all",
            ),
            (
                "old PUT /x",
                Exit::Done,
                "allowed: its --allow-from lets this service send anything",
            ),
            (
                "@outside PUT /x",
                Exit::Done,
                "allowed: no permission is for those that come by a published port",
            ),
            (
                "web GET /a/../user",
                Exit::Denied,
                "refused: the path cannot be judged, it has '.' or '..' in place of a name",
            ),
        ] {
            assert_eq!(ask(&say, line), (exit, why.to_owned()), "{line}");
        }
    }

    #[test]
    fn a_caller_of_a_whole_port_may_not_send_requests_elsewhere() {
        let text = SLIDE.replacen(
            "} ]",
            r#"}, {"permission": {"method": "CONNECT", "resource": "tcp/5432"}, "allow": ["web"]}]"#,
            1,
        );
        let permissions = parse("policy.json", &text).expect("permissions");
        let asked = |port| Request {
            method: "PUT".into(),
            path: "/x".into(),
            port,
        };
        for (caller, port, exit, why) in [
            ("web", None, Exit::Denied, "refused, except on tcp/5432"),
            (
                "web",
                Some(5432),
                Exit::Done,
                "allowed: 'web' may send anything on tcp/5432",
            ),
            (
                "web",
                Some(80),
                Exit::Denied,
                "refused: no permission lets 'web' PUT /x",
            ),
            (
                "billing",
                None,
                Exit::Denied,
                "no permission names 'billing': it may send anything if",
            ),
        ] {
            let (said, because) = tested(permissions.clone(), caller, &asked(port));
            assert!(
                said == exit && because.starts_with(why),
                "{caller} {port:?}: {because}"
            );
        }
    }

    #[test]
    fn all_mistakes_are_said_at_once() {
        let text = SLIDE.replace("GET", "get").replace("/user/.*", "/user/(");
        let refusal = parse("policy.json", &text).expect_err("two mistakes").to_string();
        assert!(
            refusal.contains("permission 1: 'get'") && refusal.contains("permission 3:"),
            "{refusal}"
        );
        let refusal = parse("policy.json", r#"[{"allow": []}]"#)
            .expect_err("a mistake")
            .to_string();
        assert!(
            refusal.contains("missing field `permission` at line 1"),
            "{refusal}"
        );
    }

    #[test]
    fn a_suggestion_lets_what_was_seen_and_no_more() {
        let seen = |caller: &str, request: &str, passed| SeenCall {
            caller: caller.into(),
            called: "api".into(),
            request: request.into(),
            passed,
            ..Default::default()
        };
        let calls = [
            seen("web", "GET /user/*", 9),
            seen("", "GET /user/*", 2),
            seen("web", "DELETE /user/*", 0),
            seen("backup", "CONNECT tcp/5432", 1),
            seen("web", "CONNECT tcp/0", 1), // not HTTP, on the port of its requests
            seen("dns", "UDP", 1),
            seen("old", "", 1),
        ];
        let want = r#"[
  {"permission":{"method":"GET","resource":"/user/[^/]+"},"allow":["@outside","web"]},
  {"permission":{"method":"CONNECT","resource":"tcp/5432"},"allow":["backup"]},
  {"permission":{"method":"CONNECT","resource":"udp/0"},"allow":["dns"]}
]
"#;
        assert_eq!(written(&suggested("api", &calls)), want);
    }
}
