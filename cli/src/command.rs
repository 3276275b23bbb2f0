//! The tree of commands, and the dispatch to their modules.

use std::io::Write;
use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::time::Duration;

use bulkhead_proto::limits;
use clap::{CommandFactory, Parser, Subcommand};
use serde_json::json;

use crate::app::{App, Global};
use crate::field::environment_entry;
use crate::output::text;
use crate::refusal::{Code, Exit, OrRefuse as _, Refusal};
use crate::{
    audit, calls, cluster, complete, config, context_verb, copy, dev, docker, events, exec, grant, health,
    host, image, network, node, object, operator, policy, quantity, registry, secret, service, stack, task,
    volume,
};

/// The `bulkhead` command line.
#[derive(Debug, Parser)]
#[command(
    name = "bulkhead",
    version,
    about = "Commands a Bulkhead cluster",
    after_help = "'bulkhead help COMMAND' says more; 'bulkhead help exit-codes' and 'help errors' list those, 'help stack-keys' the keys of stack files.",
    disable_help_subcommand = true
)]
pub struct CommandLine {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Creates a cluster with this server as its first node
    Init(host::setup::InitOptions),
    /// Adds this server to a cluster
    Join(host::setup::JoinOptions),
    /// Checks this server's kernel, cgroups, disks, ports, clock and path to the managers
    Doctor(host::doctor::DoctorOptions),
    /// Makes, joins, leaves and shows the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterVerb),
    /// Lists and changes the nodes
    #[command(subcommand)]
    Node(node::NodeVerb),
    /// Creates, changes and watches services
    #[command(subcommand)]
    Service(service::ServiceVerb),
    /// Brings up applications from stack files, as Docker and Compose have them
    #[command(subcommand)]
    Stack(stack::StackVerb),
    /// Makes networks, in which services may call each other
    #[command(subcommand)]
    Network(network::NetworkVerb),
    /// Manages policies, which say what requests a service accepts
    #[command(subcommand)]
    Policy(policy::PolicyVerb),
    /// Shows who called whom, and what was refused
    Calls(calls::Calls),
    /// Lists and explains the tasks of services
    #[command(subcommand)]
    Task(task::TaskVerb),
    /// Lists the tasks that run, as 'task ls' does
    Ps(task::Ls),
    /// Runs a program in a running task: a shell, a client of its database, a script of its image
    Exec(exec::Exec),
    /// Copies files between here and a running task
    Cp(copy::Cp),
    /// Stores secrets
    #[command(subcommand)]
    Secret(secret::SecretVerb),
    /// Stores configuration files for services
    #[command(subcommand)]
    Config(config::ConfigVerb),
    /// Lets services have folders, devices or the network of their hosts
    #[command(subcommand)]
    Grant(grant::GrantVerb),
    /// Makes, lists and removes volumes
    #[command(subcommand)]
    Volume(volume::VolumeVerb),
    /// Makes, checks and stores images
    #[command(subcommand)]
    Image(image::ImageVerb),
    /// Manages logins to image registries
    #[command(subcommand)]
    Registry(registry::RegistryVerb),
    /// Manages the operators who may control the cluster
    #[command(subcommand)]
    Operator(operator::OperatorVerb),
    /// Chooses which cluster commands talk to
    #[command(subcommand)]
    Context(context_verb::ContextVerb),
    /// Runs a whole cluster on this machine
    Dev(dev::Dev),
    /// Serves another API, such as Docker's, for existing tools
    #[command(subcommand)]
    Api(docker::ApiVerb),
    /// Shows stored objects of any kind, including kinds that have no commands of their own
    #[command(subcommand)]
    Object(object::ObjectVerb),
    /// Prints what changes in the cluster
    Events(events::Events),
    /// Prints who did what to identities, secrets and keys, and proves that nobody rewrote it
    Audit(audit::Audit),
    /// Says whether the program behind --socket is ready
    #[command(hide = true)]
    Health(health::Health),
    /// Prints the version
    Version,
    /// Prints a shell completion script, which also completes the names of objects in the cluster
    Completion {
        /// The shell that it is for
        shell: complete::Shell,
    },
    /// Prints the manual page of a command
    Man {
        /// The command, like: image pack
        command: Vec<String>,
    },
    /// Prints the help of a command or a topic (exit-codes, errors, stack-keys)
    Help {
        /// The command or topic
        topic: Vec<String>,
    },
}

/// From one look at a list that is watched to the next.
const WATCH_EVERY: Duration = Duration::from_secs(1);

/// Does what the line says: results go to `out`, progress to `err`. A list that is watched is asked for by the same line again.
pub fn run(
    parse: &dyn Fn() -> CommandLine,
    out: &mut dyn Write,
    err: &mut dyn Write,
) -> Result<ExitCode, Refusal> {
    let line = parse();
    let mut app = App::new(line.global, out, err);
    let runtime = runtime()?;
    let mut exit = runtime.block_on(Box::pin(dispatch(line.verb, &mut app)))?;
    while app.watches {
        runtime.block_on(async { tokio::time::sleep(WATCH_EVERY).await });
        exit = runtime.block_on(Box::pin(dispatch(parse().verb, &mut app)))?;
    }
    Ok(app.program_ended.map_or(exit.into(), ExitCode::from))
}

/// The runtime of a command, which has one thread.
pub(crate) fn runtime() -> Result<tokio::runtime::Runtime, Refusal> {
    let built = tokio::runtime::Builder::new_current_thread().enable_all().build();
    built.or_refuse(Code::Internal, "runtime", "are there too many open files?")
}

/// Runs a verb. Most verbs succeed or are refused; only those that can end in a third way return an exit code.
async fn dispatch(verb: Verb, app: &mut App<'_>) -> Result<Exit, Refusal> {
    match verb {
        Verb::Init(options) => Box::pin(host::setup::init(options, app)).await?,
        Verb::Join(options) => Box::pin(host::setup::join(options, app)).await?,
        Verb::Doctor(options) => host::doctor::run(options, app).await?,
        Verb::Cluster(verb) => cluster::run(verb, app).await?,
        Verb::Node(verb) => node::run(verb, app).await?,
        Verb::Service(verb) => return Box::pin(service::run(verb, app)).await,
        Verb::Stack(verb) => return stack::run(verb, app).await,
        Verb::Network(verb) => network::run(verb, app).await?,
        Verb::Policy(verb) => return policy::run(verb, app).await,
        Verb::Calls(options) => return calls::run(options, app).await,
        Verb::Task(verb) => task::run(verb, app).await?,
        Verb::Api(verb) => return docker::run(verb, app).await,
        Verb::Ps(which) => task::ls(app, which).await?,
        Verb::Cp(options) => copy::run(options, app).await?,
        Verb::Exec(options) => return exec::run(options, app).await,
        Verb::Secret(verb) => return secret::run(verb, app).await,
        Verb::Config(verb) => return config::run(verb, app).await,
        Verb::Grant(verb) => grant::run(verb, app).await?,
        Verb::Volume(verb) => volume::run(verb, app).await?,
        Verb::Image(verb) => image::run(verb, app).await?,
        Verb::Registry(verb) => registry::run(verb, app).await?,
        Verb::Operator(verb) => operator::run(verb, app).await?,
        Verb::Context(verb) => context_verb::run(verb, app)?,
        Verb::Dev(options) => return dev::run(options, app).await,
        Verb::Object(verb) => object::run(verb, app).await?,
        Verb::Events(options) => return events::run(options, app).await,
        Verb::Audit(options) => audit::run(options, app).await?,
        Verb::Health(options) => return health::run(options, app).await,
        Verb::Version => {
            let version = env!("CARGO_PKG_VERSION");
            app.show(
                || format!("bulkhead {version}\n"),
                || json!({ "version": version }),
            )?;
        }
        Verb::Completion { shell } => app.print(&complete::script(shell)?)?,
        Verb::Man { command } => app.print(&manual(&command)?)?,
        Verb::Help { topic } => app.print(&help(&topic)?)?,
    }
    Ok(Exit::Done)
}

fn manual(path: &[String]) -> Result<String, Refusal> {
    let mut page = Vec::new();
    let rendered = clap_mangen::Man::new(find(path)?).render(&mut page);
    rendered.or_refuse(Code::Unwritable, "manual", "try again")?;
    Ok(String::from_utf8_lossy(&page).into_owned())
}

fn help(topic: &[String]) -> Result<String, Refusal> {
    match topic {
        [one] if one == "exit-codes" => {
            let row = |exit: &Exit| format!("{:>4}  {}\n", *exit as u8, exit.meaning());
            Ok(Exit::ALL.iter().map(row).collect())
        }
        [one] if one == "errors" => {
            let row = |it: &Code| format!("{}  exit {}  {}\n", it.as_str(), it.exit() as u8, it.title());
            Ok(Code::ALL.iter().map(row).collect())
        }
        [one] if one == "stack-keys" => Ok(stack::keys()),
        path => Ok(find(path)?.render_long_help().to_string()),
    }
}

/// The command at this path, named whole, for its help and manual page.
fn find(path: &[String]) -> Result<clap::Command, Refusal> {
    let mut command = CommandLine::command();
    command.build();
    for word in path {
        command = command.find_subcommand(word).cloned().ok_or_else(|| {
            let reason = format!("there is no '{}'", path.join(" "));
            let help = "'bulkhead help' lists the commands";
            Refusal::new(Code::UnknownTopic, "help", reason, help)
        })?;
    }
    Ok(command)
}

/// The parser of a flag whose value is a duration within these bounds.
pub(crate) fn duration_in(
    bounds: RangeInclusive<Duration>,
) -> impl Fn(&str) -> Result<Duration, String> + Clone {
    move |given| {
        let duration = quantity::duration(given).map_err(|e| e.one_line())?;
        let least = text::rough(*bounds.start());
        let most = text::rough(*bounds.end());
        match bounds.contains(&duration) {
            true => Ok(duration),
            false => Err(format!("from {least} to {most}")),
        }
    }
}

pub(crate) fn variable(text: &str) -> Result<String, String> {
    environment_entry(text).map_err(|e| e.one_line())
}

pub(crate) fn image_name(text: &str) -> Result<String, String> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "._-/:@".contains(c);
    let starts = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts && text.len() <= limits::IMAGE_REFERENCE_CHARS && text.chars().all(plain) {
        return Ok(text.to_owned());
    }
    Err("write NAME:TAG of letters, digits, '.', '_', '-' and '/', at most 255".into())
}

pub(crate) fn numeric_user(text: &str) -> Result<String, String> {
    // Only ids that the task's own range of 65,536 can hold.
    let id = |part: &str| part.bytes().all(|b| b.is_ascii_digit()) && part.parse::<u16>().is_ok();
    let (user, group) = text.split_once(':').unwrap_or((text, text));
    if id(user) && id(group) {
        return Ok(text.to_owned());
    }
    Err("write uid or uid:gid, numbers from 0 to 65535".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn output(words: &[&str]) -> Result<String, Exit> {
        let mut out = Vec::new();
        CommandLine::try_parse_from(words).map_err(|_| Exit::Usage)?;
        let parse = || CommandLine::parse_from(words);
        run(&parse, &mut out, &mut Vec::new()).map_err(|e| e.exit())?;
        Ok(String::from_utf8(out).expect("text"))
    }

    #[test]
    fn the_tree_is_sound() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn help_topics_and_their_refusals() {
        let topic = output(&["bulkhead", "help", "exit-codes"]).expect("a topic");
        assert!(topic.contains("   7  cannot be placed"), "{topic}");
        assert!(
            output(&["bulkhead", "help", "image", "pack"])
                .expect("a verb")
                .contains("--entrypoint")
        );
        assert_eq!(output(&["bulkhead", "help", "nonsense"]), Err(Exit::NotFound));
        assert_eq!(output(&["bulkhead", "imgae"]), Err(Exit::Usage));
    }

    #[test]
    fn every_shell_gets_a_script_and_every_verb_a_page() {
        for shell in ["bash", "zsh", "fish", "powershell", "elvish"] {
            assert!(
                output(&["bulkhead", "completion", shell])
                    .expect(shell)
                    .contains("bulkhead")
            );
        }
        assert!(
            output(&["bulkhead", "man", "image", "pack"])
                .expect("a page")
                .contains(".TH")
        );
    }

    #[test]
    fn users_are_numbers_of_the_range() {
        for good in ["0", "65535", "1000:1000"] {
            assert!(numeric_user(good).is_ok(), "{good}");
        }
        for bad in ["", "root", "65536", "4294967296", "1:", ":1", "+1", "1:2:3"] {
            assert!(numeric_user(bad).is_err(), "{bad}");
        }
    }
}
