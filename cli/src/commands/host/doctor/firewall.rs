//! Checks that ufw and firewalld allow the ports of the daemons.
//!
//! A port counts as allowed if any source may reach it, because this host does not know the addresses of future nodes. The
//! findings are only warnings: the probes between workers detect what these rules miss.

use std::net::IpAddr;
use std::time::Duration;

use bulkhead_client::environment::child_command;
use tokio::process::Command;
use tokio::time::timeout;

use super::HostCheckResult;
use crate::client::daemon::DaemonKind;

const CHECK: &str = "firewall";
/// Time limit for a firewall's command. `firewall-cmd` waits for D-Bus.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The zones of firewalld that hold only the bridges of local containers and virtual machines.
const LOCAL_ZONES: [&str; 4] = ["docker", "libvirt", "libvirt-routed", "nm-shared"];
/// The interfaces on which no other node's traffic arrives.
const LOCAL_INTERFACES: [&str; 3] = ["lo", "docker0", "virbr0"];

/// Returns a finding for each firewall that is active or does not respond. `ports` are the TCP ports that other nodes must reach.
pub(super) async fn check(ports: &[u16]) -> Vec<HostCheckResult> {
    let results = [query_ufw(ports).await, query_firewalld(ports).await];
    results
        .into_iter()
        .filter_map(|result| result.unwrap_or_else(Some))
        .collect()
}

async fn query_ufw(ports: &[u16]) -> Result<Option<HostCheckResult>, HostCheckResult> {
    let status = output_of("ufw", &["status", "verbose"], COMMAND_TIMEOUT).await?;
    Ok(status.and_then(|status| check_ufw(&status, ports)))
}

async fn query_firewalld(ports: &[u16]) -> Result<Option<HostCheckResult>, HostCheckResult> {
    // The command fails if firewalld does not run.
    let Some(default_zone) = output_of("firewall-cmd", &["--list-all"], COMMAND_TIMEOUT).await? else {
        return Ok(None);
    };
    let zones = output_of("firewall-cmd", &["--list-all-zones"], COMMAND_TIMEOUT).await?;
    Ok(Some(check_firewalld(
        &default_zone,
        &zones.unwrap_or_default(),
        ports,
    )))
}

/// Returns the output of a command, or `None` if it is missing or fails. The error is the warning for a timeout.
async fn output_of(
    binary: &str,
    arguments: &[&str],
    limit: Duration,
) -> Result<Option<String>, HostCheckResult> {
    let mut command = Command::from(child_command(binary));
    command.args(arguments).env("LC_ALL", "C").env_remove("LANGUAGE");
    let Ok(output) = timeout(limit, command.kill_on_drop(true).output()).await else {
        return Err(HostCheckResult::warning(
            CHECK,
            format!(
                "{binary} did not respond within {} s, so the daemons' ports may be closed",
                limit.as_secs()
            ),
            format!("as root, check them with '{binary} {}'", arguments.join(" ")),
        ));
    };
    let output = output.ok().filter(|output| output.status.success());
    Ok(output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()))
}

/// Checks the output of `ufw status verbose`. Returns `None` if ufw is not active.
fn check_ufw(status: &str, ports: &[u16]) -> Option<HostCheckResult> {
    status.lines().find(|line| *line == "Status: active")?;
    let is_allowed = |port: u16| {
        let verdict = status.lines().find_map(|rule| ufw_verdict(rule, port));
        verdict.unwrap_or_else(|| status.contains("allow (incoming)"))
    };
    let denied = Vec::from_iter(ports.iter().copied().filter(|port| !is_allowed(*port)));
    let commands = Vec::from_iter(denied.iter().map(|port| format!("ufw allow {port}/tcp")));
    Some(finding("ufw", &denied, &commands.join(" && ")))
}

/// Returns whether a rule such as `7444/tcp on eth1  ALLOW IN  10.0.0.0/8` allows a TCP port, or `None` if it does not decide that.
fn ufw_verdict(rule: &str, port: u16) -> Option<bool> {
    // A rate limit denies most of the connections between nodes.
    let actions = [" ALLOW IN ", " DENY IN ", " REJECT IN ", " LIMIT IN "];
    let action = actions.into_iter().find(|action| rule.contains(*action))?;
    let (to, from) = rule.split_once(action)?;
    let interface = to
        .split_once(" on ")
        .and_then(|(_, rest)| rest.split_whitespace().next());
    // An application's name and "(v6)" follow in parentheses.
    let words = to.split_whitespace();
    let destination = words
        .take_while(|word| *word != "on" && !word.starts_with('('))
        .last()?;
    let words = from.split_whitespace();
    let source = words.take_while(|word| !word.starts_with(['(', '#'])).last()?;
    // A rule without a destination port may show its protocol only with the source.
    let (target, source) = (without_tcp(destination)?, without_tcp(source)?);
    let has_port = is_ufw_host(target) || target.split(',').any(|range| is_in_range(range, ':', port));
    let is_local = interface.is_some_and(|name| LOCAL_INTERFACES.contains(&name));
    let is_allowed = action == actions[0];
    let is_for_all = interface.is_none() && source == "Anywhere";
    // A rule for one source port does not match the connections of a node.
    (has_port && is_ufw_host(source) && !is_local && (is_allowed || is_for_all)).then_some(is_allowed)
}

/// Removes the protocol from ufw's addresses or ports. Returns `None` if it is not TCP.
fn without_tcp(word: &str) -> Option<&str> {
    match word.rsplit_once('/') {
        Some((rest, protocol)) if protocol.parse::<u8>().is_err() => (protocol == "tcp").then_some(rest),
        _ => Some(word), // no protocol, or the length of a prefix
    }
}

/// Returns whether a word of a ufw rule names addresses rather than ports.
fn is_ufw_host(word: &str) -> bool {
    let address = word.split_once('/').map_or(word, |(address, _)| address);
    word == "Anywhere" || address.parse::<IpAddr>().is_ok()
}

/// Checks the outputs of `firewall-cmd --list-all` and of `--list-all-zones`.
fn check_firewalld(default_zone: &str, all_zones: &str, ports: &[u16]) -> HostCheckResult {
    let mut settings = Vec::from_iter(default_zone.lines());
    let mut is_used = false;
    for line in all_zones.lines() {
        if line.starts_with(char::is_whitespace) {
            settings.extend(is_used.then_some(line));
        } else if !line.is_empty() {
            let (name, state) = line.split_once(' ').unwrap_or_default();
            is_used = state.contains("active") && !LOCAL_ZONES.contains(&name);
        }
    }
    let is_allowed = |port: u16| settings.iter().any(|line| firewalld_allows(line.trim(), port));
    let denied = Vec::from_iter(ports.iter().copied().filter(|port| !is_allowed(*port)));
    let flags = Vec::from_iter(denied.iter().map(|port| format!("--add-port={port}/tcp")));
    let command = format!(
        "firewall-cmd --permanent {} && firewall-cmd --reload",
        flags.join(" ")
    );
    finding("firewalld", &denied, &command)
}

/// Returns whether one setting or rich rule of a zone allows a TCP port.
fn firewalld_allows(setting: &str, port: u16) -> bool {
    let is_profile = |name: &str| {
        let mut daemons = DaemonKind::ALL.into_iter();
        daemons.any(|daemon| daemon.port() == port && name.strip_prefix("bulkhead-") == Some(daemon.name()))
    };
    let mut words = setting.split_whitespace();
    match words.next() {
        Some("target:") => words.next() == Some("ACCEPT"),
        Some("services:") => words.any(is_profile),
        Some("ports:") => words
            .filter_map(|word| word.strip_suffix("/tcp"))
            .any(|range| is_in_range(range, '-', port)),
        Some("rule") if setting.ends_with(" accept") => {
            let value = |key: &str| Some(setting.split_once(key)?.1.split_once('"')?.0.to_owned());
            match (value(" service name=\""), value(" port port=\"")) {
                (Some(service), _) => is_profile(&service),
                (None, Some(range)) => setting.contains("protocol=\"tcp\"") && is_in_range(&range, '-', port),
                (None, None) => ![" protocol value=", " icmp-type ", " source-port "]
                    .iter()
                    .any(|element| setting.contains(*element)),
            }
        }
        _ => false,
    }
}

/// Returns whether `range`, which is one port or two with `separator` between them, includes `port`.
fn is_in_range(range: &str, separator: char, port: u16) -> bool {
    let (first, last) = range.split_once(separator).unwrap_or((range, range));
    first.parse::<u16>().is_ok_and(|first| first <= port)
        && last.parse::<u16>().is_ok_and(|last| port <= last)
}

fn finding(firewall: &str, denied: &[u16], command: &str) -> HostCheckResult {
    if denied.is_empty() {
        return HostCheckResult::ok(
            CHECK,
            format!("{firewall} is active, and allows the daemons' ports"),
        );
    }
    let ports = Vec::from_iter(denied.iter().map(|port| format!("{port}/tcp"))).join(" and ");
    let detail = format!("{firewall} is active, and does not allow {ports}, which other nodes must reach");
    HostCheckResult::warning(CHECK, detail, format!("as root, run '{command}'"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ufw(policy: &str, rules: &str) -> HostCheckResult {
        let status = format!(
            "Status: active\nDefault: {policy} (incoming), allow (outgoing), disabled (routed)\n\nTo  Action  From\n{rules}\n"
        );
        check_ufw(&status, &[7_444]).expect("ufw is active")
    }

    #[tokio::test]
    async fn command_that_times_out_does_not_count_as_a_missing_firewall() {
        let warning = output_of("sleep", &["60"], Duration::ZERO)
            .await
            .expect_err("a timeout");
        assert_eq!(warning.fix, "as root, check them with 'sleep 60'");
        assert!(matches!(
            output_of("/nonexistent", &[], COMMAND_TIMEOUT).await,
            Ok(None)
        ));
    }

    #[test]
    fn ufw_rules_decide_in_order_whether_a_port_is_allowed() {
        assert!(check_ufw("Status: inactive\n", &[7_444]).is_none());
        assert_eq!(ufw("deny", "").fix, "as root, run 'ufw allow 7444/tcp'");
        for (policy, rules, is_allowed) in [
            ("allow", "", true),
            ("allow", "7444  REJECT IN  Anywhere", false),
            ("allow", "Anywhere  DENY IN  203.0.113.5", true),
            ("deny", "7443/tcp  ALLOW IN  Anywhere", false),
            ("deny", "7444/udp  ALLOW IN  Anywhere", false),
            ("deny", "7444/tcp  ALLOW OUT  Anywhere", false),
            ("deny", "Anywhere on lo  ALLOW IN  Anywhere", false),
            (
                "deny",
                "7444  DENY IN  Anywhere\n7444/tcp  ALLOW IN  Anywhere",
                false,
            ),
            (
                "deny",
                "7444/tcp (bulkhead-worker (v6)) ALLOW IN  Anywhere (v6)",
                true,
            ),
            ("deny", "80,7000:8000/tcp on eth1  ALLOW IN  Anywhere", true),
            ("deny", "10.0.0.5 7444/tcp  ALLOW IN  10.0.0.0/8", true),
            ("deny", "10.0.0.0/24  ALLOW IN  10.0.0.0/8", true),
            ("deny", "Anywhere  ALLOW IN  10.0.0.0/8", true),
            // ufw 0.36.2 has printed the following rules. Only the padding is shortened.
            ("deny", "7444/tcp  ALLOW IN  Anywhere  # mesh", true),
            ("deny", "7444/tcp  ALLOW IN  10.0.0.0/8  (log)", true),
            ("deny", "7444/tcp (bulkhead-worker) ALLOW IN  Anywhere  ", true),
            ("deny", "10.0.0.5/tcp  ALLOW IN  Anywhere  ", true),
            ("deny", "Anywhere  ALLOW IN  10.0.0.0/8/tcp  ", true),
            ("deny", "Anywhere  ALLOW IN  10.0.0.0/8/udp  ", false),
            ("deny", "Anywhere  ALLOW IN  10.0.0.1/esp  ", false),
            ("deny", "Anywhere  ALLOW IN  53  ", false),
            ("deny", "Anywhere  ALLOW IN  10.0.0.0/8 20/tcp  ", false),
            ("deny", "Anywhere on docker0  ALLOW IN  Anywhere  ", false),
            ("allow", "7444/tcp  LIMIT IN  Anywhere  ", false),
        ] {
            assert_eq!(ufw(policy, rules).fix.is_empty(), is_allowed, "{policy}: {rules}");
        }
    }

    #[test]
    fn firewalld_allows_a_port_only_in_a_zone_that_other_nodes_can_use() {
        let default_zone = "public (active)\n  target: default\n  services: ssh\n  ports: \n";
        assert_eq!(
            check_firewalld(default_zone, "", &[7_443, 7_444]).fix,
            "as root, run 'firewall-cmd --permanent --add-port=7443/tcp --add-port=7444/tcp && firewall-cmd --reload'"
        );
        for (zone, setting, is_allowed) in [
            ("trusted", "target: ACCEPT", false),
            ("docker (active)", "target: ACCEPT", false),
            ("trusted (active)", "target: ACCEPT", true),
            ("work (active)", "services: bulkhead-manager", false),
            ("work (default, active)", "services: bulkhead-worker ssh", true),
            ("work (active)", "ports: 7443/tcp 7444/udp", false),
            ("work (active)", "ports: 80/tcp 7443-7444/tcp", true),
            (
                "work (active)",
                r#"rule port port="7444" protocol="tcp" accept"#,
                true,
            ),
            (
                "work (active)",
                r#"rule port port="7444" protocol="tcp" drop"#,
                false,
            ),
            ("work (active)", r#"rule service name="ssh" accept"#, false),
            (
                "work (active)",
                r#"rule source-port port="53" protocol="udp" accept"#,
                false,
            ),
            (
                "work (active)",
                r#"rule source address="10.0.0.0/8" accept"#,
                true,
            ),
        ] {
            let finding = check_firewalld(default_zone, &format!("{zone}\n  {setting}\n\n"), &[7_444]);
            assert_eq!(finding.fix.is_empty(), is_allowed, "{zone}: {setting}");
        }
    }
}
