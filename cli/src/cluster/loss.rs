//! `cluster restore` and `cluster recover`: bring a cluster back after its managers, or their quorum, were lost.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_identity::recovery::fingerprint;
use bulkhead_proto::wire::{
    Phase, Raised, RecoverRequest, RecoverResponse, RestoreOrder, RestoreRequest, restore_request::Message,
};
use clap::Args;
use tokio::time::{Instant, sleep};

use super::{Addresses, backup, become_operator, empty_manager, operator_name, recovery_key, say_context};
use crate::app::App;
use crate::connection::{Connection, READ_LOG, answer};
use crate::health;
use crate::input::chunks;
use crate::output::text;
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// The whole backup is sent and read, a store is made, and the manager elects itself.
const RESTORE: Duration = Duration::from_secs(900);
/// A preview reads the state, and nothing else.
const PREVIEW: Duration = Duration::from_secs(60);
/// A member ends, its log is read, and another begins.
const RECOVER: Duration = Duration::from_secs(180);
const LOOK: Duration = Duration::from_millis(100);

/// Flags of `cluster restore`.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// The backup
    file: PathBuf,
    /// The file with the recovery key; '-' reads it from stdin
    #[arg(long, value_name = "FILE")]
    recovery_key: PathBuf,
    #[command(flatten)]
    addresses: Addresses,
    /// This node's name [default: the host's]
    #[arg(long)]
    name: Option<String>,
    /// Your name as an operator [default: the user's]
    #[arg(long, value_name = "NAME")]
    operator: Option<String>,
    /// Nodes and operators that must not come back, by name or whole id
    #[arg(long, value_name = "NODE")]
    forget: Vec<String>,
}

/// Flags of `cluster recover`.
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// Nodes and operators that must not come back, by name or whole id
    #[arg(long, value_name = "NODE")]
    forget: Vec<String>,
    /// Only says what it would do
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn restore(options: Restore, app: &mut App<'_>) -> Result<(), Refusal> {
    let (listen, advertise) = options.addresses.complete()?;
    let key = recovery_key::read(&options.recovery_key, app)?;
    // What can be seen to be wrong is said before anything is touched.
    let header = backup::sealed(&options.file)?.header;
    if header.recovery_key != key.public() {
        let needed = fingerprint(&header.recovery_key);
        let given = key.fingerprint();
        let reason = format!("it is sealed to the recovery key {needed}, and this key is {given}");
        let place = options.file.display().to_string();
        let help = backup::OTHER_KEY;
        return Err(Refusal::new(Code::WrongRecoveryKey, place, reason, help));
    }
    let help = "restore on a manager with an empty --data folder; one that still has its store may be able to \
                'bulkhead cluster recover'";
    let program = empty_manager(app, "cluster restore", help).await?;
    let restore = async |operator_csr| {
        let order = RestoreOrder {
            recovery_key: key.expose().to_vec(),
            listen,
            advertise: advertise.clone(),
            name: options.name.unwrap_or_default(),
            forget: options.forget,
            operator_csr,
            operator_id: text::new_id().to_vec(),
            operator_name: operator_name(options.operator.as_deref(), app),
        };
        let file = File::open(&options.file).or_unreadable(&options.file)?;
        let messages = std::iter::once(Message::Order(order)).chain(chunks(file).map(Message::Data));
        let messages = tokio_stream::iter(messages.map(|it| RestoreRequest { message: Some(it) }));
        let mut manager = program.local();
        answer("cluster restore", RESTORE, READ_LOG, manager.restore(messages)).await
    };
    let restored = become_operator(app, restore, |it| it.operator.clone()).await?;
    app.print_id(&restored.node_id)?;
    let raised = restored.raised.unwrap_or_default();
    let when = text::from_now(header.at);
    let index = raised.from_index;
    let name = restored.name;
    app.say(&format!(
        "the cluster is up as it was {when} (index {index}); {name} is its only manager"
    ));
    say_context(app);
    let roots = restored.operator.unwrap_or_default().roots;
    let root = roots.first().map_or_else(String::new, |der| backup::root(der));
    app.say(&format!(
        "its root is {root}: whoever knows the recovery key's public half can forge a backup, so compare this root with the one that you knew"
    ));
    say_consequences(app, &raised);
    app.say("images were not in the backup: push them again, or tasks that need one wait");
    app.say(&format!(
        "workers look for the old managers' addresses: a worker that does not know {advertise} must join again with a ticket"
    ));
    app.say("next: a rotation of the root begins by itself ('bulkhead cluster ca status'); make a backup when it is over,");
    app.say("      and add managers: 'bulkhead cluster ticket create --role manager'");
    Ok(())
}

pub(super) async fn recover(options: Recover, app: &mut App<'_>) -> Result<(), Refusal> {
    let program = app.program()?;
    let seen = ask(&program, &options.forget, true).await?;
    let raised = seen.raised.unwrap_or_default();
    let id = text::id(&seen.cluster_id);
    let name = seen.name;
    let index = raised.from_index;
    app.say(&format!(
        "the cluster {id} would go on from {name} alone, as of index {index} and whatever else its log holds"
    ));
    say_consequences(app, &raised);
    app.say(
        "what only the lost managers had committed is gone. If a majority of them can still be started, do that instead; \
         and make sure that they never run again once this is done: they would go on deciding on their own",
    );
    if options.dry_run {
        return Ok(());
    }
    app.confirm("Go on without the lost managers, for ever?")?;
    let begun = ask(&program, &options.forget, false).await?;
    let epoch = begun.raised.unwrap_or_default().epoch;
    let name = begun.name;
    recovered(&program, epoch).await?;
    app.print_id(&begun.cluster_id)?;
    app.say(&format!(
        "the cluster is up at epoch {epoch}; {name} is its only manager"
    ));
    app.say(
        "next: add managers ('bulkhead cluster ticket create --role manager'), each with an empty folder;",
    );
    app.say("      a rotation of the root begins by itself: 'bulkhead cluster ca status'");
    Ok(())
}

async fn ask(program: &Connection, forget: &[String], dry_run: bool) -> Result<RecoverResponse, Refusal> {
    let forget = forget.to_vec();
    let call = async { program.local().recover(RecoverRequest { dry_run, forget }).await };
    answer("cluster recover", PREVIEW, READ_LOG, call).await
}

/// Waits until the program is a member of the new epoch, or of the old one again.
async fn recovered(program: &Connection, epoch: u64) -> Result<(), Refusal> {
    let until = Instant::now() + RECOVER;
    let help = "its log says why; 'bulkhead health --socket' shows its state";
    while Instant::now() < until {
        // It may not answer for a moment: one server ends, and another begins.
        if let Ok(status) = health::status(&mut program.local()).await
            && status.phase() == Phase::Member
        {
            if status.epoch != epoch {
                let reason = "the recovery failed, and the manager is unchanged";
                return Err(Refusal::new(Code::Internal, "cluster recover", reason, help));
            }
            if status.ready {
                return Ok(());
            }
        }
        sleep(LOOK).await;
    }
    let reason = format!("the manager is not ready after {} s", RECOVER.as_secs());
    Err(Refusal::new(Code::NotReady, "cluster recover", reason, help))
}

/// Says what the loss means for the other nodes.
fn say_consequences(app: &mut App<'_>, raised: &Raised) {
    let lists = [&raised.managers, &raised.forgotten, &raised.workers];
    let [managers, forgotten, workers] = lists.map(|names| names.join(", "));
    if !managers.is_empty() {
        app.say(&format!(
            "gone for ever: the managers {managers}; each may join again with a ticket and an empty folder"
        ));
    }
    if !forgotten.is_empty() {
        app.say(&format!("forgotten, and their keys are revoked: {forgotten}"));
    }
    if raised.new_root {
        let said = "the root is new, since its external signer does not know this manager: everyone joins again with a ticket";
        app.say(&text::joined(&[said, &workers], ": the workers and standbys "));
    } else if !workers.is_empty() {
        let until = text::date(raised.return_until);
        app.say(&format!("come back by themselves: {workers}; those whose key is newer than this state can do so only until {until}"));
    }
    if raised.tickets > 0 {
        app.say(&format!("void: {} tickets", raised.tickets));
    }
}
