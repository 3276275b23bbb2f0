//! Joins a cluster, either on a request at the local socket, or unattended with a ticket from a file.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bulkhead_identity::join::{self, Enrolled, Enrolment};
use bulkhead_identity::store::{KeyFile, StandbyPart};
use bulkhead_identity::ticket::{Ticket, TokenFile};
use bulkhead_proto::wire::{JoinProgress, JoinRequest, StepState};
use bulkhead_proto::{Code, NodeId, Role};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tonic::Status;

use super::error::ProgramError;
use super::local::place;
use super::machine::{describe, unusable};
use super::stage::{Entering, Stage};
use super::{Program, election_timeout, voting};
use crate::refusal::{chain, malformed};

/// A join without anybody at a terminal.
#[derive(Debug, Clone)]
pub struct Join {
    /// Where the ticket will be.
    pub ticket_file: PathBuf,
    /// How to join with it.
    pub request: JoinRequest,
}

/// A ticket file that is not there yet, and a join that failed, are looked at again after this.
const RETRY: Duration = Duration::from_secs(1);
/// Steps of a checklist that wait for a slow reader.
pub(super) const STEPS: usize = 32;

/// Goes on with a join that waited for approval when the program ended; then joins with the ticket in a file, as soon as
/// it is there, and again until it worked.
pub(super) async fn by_itself(program: Arc<Program>, join: Option<Join>) {
    let mut token_file = TokenFile::default();
    loop {
        let request = match (program.attempts.pending(), &join) {
            (Some(pending), _) => Some(pending),
            (None, Some(join)) => token_file.poll(&join.ticket_file).map(|token| JoinRequest {
                ticket: token.to_string(),
                ..join.request.clone()
            }),
            (None, None) => return,
        };
        if let Some(request) = request {
            let enrolment = match enrolment(&program, request) {
                Ok(enrolment) => enrolment,
                Err(status) => return tracing::error!(reason = status.message(), "cannot join"),
            };
            let Ok(entering) = program.enter() else { return };
            if join_cluster(&program, enrolment, entering, None).await {
                return;
            }
        }
        if program.stop.run_until_cancelled(sleep(RETRY)).await.is_none() {
            return;
        }
    }
}

/// What this program asks for.
pub(super) fn enrolment(program: &Program, request: JoinRequest) -> Result<Enrolment, Status> {
    let place = place(&request.listen, &request.advertise)?;
    let hint = "copy the whole ticket, or make a new one: bulkhead cluster ticket create --role manager";
    let ticket = request.ticket.trim().parse::<Ticket>();
    let ticket = ticket.map_err(|error| malformed(Code::BadTicket, error.to_string(), hint))?;
    Ok(Enrolment {
        ticket,
        addresses: request.addresses,
        role: program.role,
        description: describe(),
        listen: place.listen,
        advertise: place.advertise,
        name: request.name,
        require_name: request.require_name,
    })
}

/// Enrols, starts as a member and waits until it votes, or as a standby; whether it worked, which the last step says, too. The steps
/// go to the `caller`, or without one to the log.
pub(super) async fn join_cluster(
    program: &Arc<Program>,
    enrolment: Enrolment,
    entering: Entering,
    caller: Option<mpsc::Sender<JoinProgress>>,
) -> bool {
    let listen = enrolment.listen.clone();
    let advertise = enrolment.advertise.clone();
    let tell = async |it: JoinProgress| match &caller {
        Some(caller) => drop(caller.send(it).await), // whoever asked may have left; the join goes on
        None => tracing::info!(step = it.step, detail = it.detail, hint = it.hint, "joining"),
    };
    let (steps, mut enrolling) = mpsc::channel(STEPS);
    let enrol = join::enrol(enrolment, &program.attempts, &*program.machine.clock, steps);
    let pass_on = async {
        while let Some(step) = enrolling.recv().await {
            // What is waited for shows in the status, too.
            *program.stage_mut() = Stage::Entering(match step.state() {
                StepState::Waiting => format!("waits {}", step.detail),
                _ => String::new(),
            });
            tell(step).await;
        }
    };
    // It may wait for an operator, for days.
    let enrolled = match tokio::join!(program.stop.run_until_cancelled(Box::pin(enrol)), pass_on).0 {
        Some(Ok(enrolled)) => enrolled,
        Some(Err(error)) => {
            tracing::warn!(error = chain(&error), "not joined");
            return false; // the stage falls back
        }
        None => return false,
    };
    let step = |step: &str, state: StepState, detail: &str, node: Option<NodeId>| JoinProgress {
        step: step.to_owned(),
        state: state.into(),
        detail: detail.to_owned(),
        node_id: node.map(NodeId::to_wire).unwrap_or_default(),
        ..JoinProgress::default()
    };
    let started = async {
        let keys = keep(program, enrolled, StandbyPart { listen, advertise })?;
        let node = Some(keys.subject().node);
        if program.role == Role::Standby {
            let detail = format!("waits for 'bulkhead node promote {}'", keys.name);
            let standby = program.stand_by(keys)?;
            tell(step("standby", StepState::Done, &detail, node)).await;
            return Ok(Stage::Standby(standby));
        }
        let detail = "receives the log and the key ring";
        tell(step("raft", StepState::Started, detail, None)).await;
        let member = program.start(keys).await?;
        voting::become_voter(&member).await;
        member.until_fresh().await;
        tell(step("raft", StepState::Done, "this manager votes", node)).await;
        Ok::<_, ProgramError>(Stage::Member(member))
    };
    match started.await {
        Ok(stage) => entering.done(stage),
        Err(error) => {
            let mut failed = step("raft", StepState::Failed, &chain(&error), None);
            tracing::error!(error = failed.detail, "not joined");
            failed.hint = "fix that, empty the data folder, and join with a new ticket".to_owned();
            tell(failed).await;
            return false;
        }
    }
    true
}

/// Writes the key file of the node that it is now.
fn keep(program: &Program, enrolled: Enrolled, place: StandbyPart) -> Result<KeyFile, ProgramError> {
    let machine = &program.machine;
    election_timeout::store(machine, enrolled.election_timeout)
        .map_err(|error| unusable(&machine.data, error))?;
    let (manager, standby) = match enrolled.member {
        Some(member) => (Some(machine.new_part(member, enrolled.epoch, place)?), None),
        None => (None, Some(place)),
    };
    let keys = KeyFile {
        credentials: Arc::new(enrolled.credentials),
        name: enrolled.name,
        managers: enrolled.managers,
        manager,
        standby,
        lock: enrolled.lock,
    };
    keys.save(&machine.keys())?;
    program.attempts.forget();
    Ok(keys)
}
