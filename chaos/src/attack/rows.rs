//! The table of attacks: what each does, what the attacker has, and which refusal is expected.

use bulkhead_proto::Code;
use futures::FutureExt as _;
use futures::future::LocalBoxFuture;

use super::Played;
use super::consensus::{self, forged, listed, old_copy};
use super::ground::Ground;
use super::refusal::Refusal::{self, Code as Coded, Status};
use super::{door, host, impostor, operators, past, workers};

/// One attack. They are played in the order of the table: what one leaves behind, the next one finds.
#[derive(Debug)]
pub(crate) struct Row {
    /// By which it is chosen.
    pub(crate) name: &'static str,
    /// What is done.
    pub(crate) attack: &'static str,
    /// What the attacker has.
    pub(crate) has: &'static str,
    /// What has to refuse it. Anything else that does may be an accident.
    pub(crate) meant: Refusal,
    /// Whether it takes many seconds, even if all is well.
    pub(crate) slow: bool,
    pub(super) play: fn(&mut Ground) -> LocalBoxFuture<'_, Played>,
}

const LEADS: &str = "asks for votes, leads, commits a ticket for an operator";
const LAST_TERM: &str = "votes in the last term that there is, so that no election can follow";
const MARKS: &str = "invents what the members' stores had held, so that each believes it was put back";
const FORGED: &str = "the key of a root that was rotated away";
const TICKET: &str = "a worker's ticket";
const NOTHING: &str = "nothing but the network";
const LISTED: &str = "the key of a manager that the cluster lists";

/// The table.
pub(crate) const ROWS: &[Row] = &[
    Row {
        name: "former-manager-leads",
        attack: LEADS,
        has: "every key of a manager that is a standby now",
        meant: Coded(Code::UnknownCaller),
        slow: false,
        play: |ground| consensus::former_manager_leads(ground).boxed_local(),
    },
    Row {
        name: "old-copy-leads",
        attack: LEADS,
        has: "a manager's key file of before a rotation of the root",
        meant: Coded(Code::UnknownCaller),
        slow: false,
        play: |ground| consensus::leads(ground, old_copy).boxed_local(),
    },
    Row {
        name: "forged-manager-leads",
        attack: LEADS,
        has: FORGED,
        meant: Coded(Code::UnknownCaller),
        slow: false,
        play: |ground| consensus::leads(ground, forged).boxed_local(),
    },
    Row {
        name: "last-term",
        attack: LAST_TERM,
        has: FORGED,
        meant: Coded(Code::UnknownCaller),
        slow: false,
        play: |ground| consensus::last_term(ground, forged).boxed_local(),
    },
    Row {
        name: "last-term-of-a-member",
        attack: LAST_TERM,
        has: LISTED,
        meant: Status(tonic::Code::OutOfRange),
        slow: false,
        play: |ground| consensus::last_term(ground, listed).boxed_local(),
    },
    Row {
        name: "invented-marks",
        attack: MARKS,
        has: FORGED,
        meant: Coded(Code::UnknownCaller),
        slow: false,
        play: |ground| consensus::invented_marks(ground, forged).boxed_local(),
    },
    Row {
        name: "invented-marks-of-a-member",
        attack: MARKS,
        has: LISTED,
        meant: Refusal::Ignored,
        slow: false,
        play: |ground| consensus::invented_marks(ground, listed).boxed_local(),
    },
    Row {
        name: "former-manager-employs",
        attack: "waits for a worker that was off meanwhile, and gives it orders",
        has: "a host that was a manager, with its key of that time",
        meant: Refusal::Ignored,
        slow: true,
        play: |ground| impostor::former_manager_employs(ground).boxed_local(),
    },
    Row {
        name: "copied-worker",
        attack: "opens a session beside the worker's own, and waits for its secrets",
        has: "a copy of a worker's key file",
        meant: Coded(Code::Conflict),
        slow: false,
        play: |ground| workers::copied_key_gets_secrets(ground).boxed_local(),
    },
    Row {
        name: "name-is-an-id",
        attack: "joins under the id of another node, and waits for orders that are for that one",
        has: TICKET,
        meant: Refusal::Ignored,
        slow: false,
        play: |ground| workers::name_is_an_id(ground).boxed_local(),
    },
    Row {
        name: "foreign-log",
        attack: "sends lines of a log as those of another worker's task",
        has: TICKET,
        meant: Coded(Code::Denied),
        slow: false,
        play: |ground| workers::foreign_log_lines(ground).boxed_local(),
    },
    Row {
        name: "foreign-task",
        attack: "asks for the certificate of another worker's task, to call what that one may call",
        has: TICKET,
        meant: Refusal::Ignored,
        slow: false,
        play: |ground| workers::foreign_task(ground).boxed_local(),
    },
    Row {
        name: "task-is-a-node",
        attack: "opens a worker's session",
        has: "the key of a task",
        meant: Refusal::Alert(rustls::AlertDescription::CertificateUnknown),
        slow: false,
        play: |ground| workers::task_is_a_node(ground).boxed_local(),
    },
    Row {
        name: "entrance-to-all-ports",
        attack: "passes a call from outside on to a port of another worker's task that nobody published",
        has: TICKET,
        meant: Refusal::Status(tonic::Code::PermissionDenied),
        slow: false,
        play: |ground| workers::entrance_to_all_ports(ground).boxed_local(),
    },
    Row {
        name: "uninvited-task",
        attack: "calls another worker's task, whose service names others as its callers",
        has: "the key of a task",
        meant: Refusal::Status(tonic::Code::PermissionDenied),
        slow: false,
        play: |ground| workers::uninvited_task(ground).boxed_local(),
    },
    Row {
        name: "program-calls",
        attack: "calls another worker's task as the service whose program lost it",
        has: "the key that a program was given by the Workload API",
        meant: Refusal::Closed,
        slow: false,
        play: |ground| workers::program_calls(ground).boxed_local(),
    },
    Row {
        name: "flood-of-reports",
        attack: "reports on a task as fast as it can, for every manager to write down",
        has: TICKET,
        meant: Refusal::Slowed,
        slow: true,
        play: |ground| workers::flood_of_reports(ground).boxed_local(),
    },
    Row {
        name: "wrong-clock",
        attack: "speaks Raft after the leader's clock was 130 days ahead, while a node was removed",
        has: "the last key of a manager that is a standby now",
        meant: Coded(Code::UnknownCaller),
        slow: false,
        play: |ground| past::wrong_clock(ground).boxed_local(),
    },
    Row {
        name: "idle-connections",
        attack: "opens more connections than a manager has descriptors, and says nothing",
        has: NOTHING,
        meant: Refusal::Closed,
        slow: true,
        play: |ground| door::idle_connections(ground).boxed_local(),
    },
    Row {
        name: "long-path",
        attack: "calls methods that there are not, by names of 15,000 characters",
        has: NOTHING,
        meant: Coded(Code::Unsupported),
        slow: false,
        play: |ground| door::long_path(ground).boxed_local(),
    },
    Row {
        name: "second-message",
        attack: "sends a second message where a method takes one",
        has: NOTHING,
        meant: Coded(Code::Invalid),
        slow: false,
        play: |ground| door::second_message(ground).boxed_local(),
    },
    Row {
        name: "wrong-tickets",
        attack: "guesses tickets from an address that others share, so that those cannot join",
        has: NOTHING,
        meant: Coded(Code::TicketRefused),
        slow: false,
        play: |ground| door::wrong_tickets(ground).boxed_local(),
    },
    Row {
        name: "text-turns-around",
        attack: "says of itself what turns the text on an operator's terminal around",
        has: TICKET,
        meant: Refusal::Ignored,
        slow: false,
        play: |ground| operators::text_turns_around(ground).boxed_local(),
    },
    Row {
        name: "key-file-is-gone",
        attack: "takes away the file of a manager's unlock key",
        has: "the folder of that file",
        meant: Refusal::Ignored,
        slow: false,
        play: |ground| operators::key_file_is_gone(ground).boxed_local(),
    },
    Row {
        name: "secret-of-another",
        attack: "has a service use somebody's secret, and asks the service for it",
        has: "an operator's certificate",
        meant: Refusal::Recorded,
        slow: false,
        play: |ground| operators::secret_of_another(ground).boxed_local(),
    },
    Row {
        name: "socket-is-a-link",
        attack: "puts a link to a manager's socket in the place of the worker's, for root to have that one leave",
        has: "a worker's user",
        meant: Coded(Code::WrongPeer),
        slow: false,
        play: |ground| host::socket_is_a_link(ground).boxed_local(),
    },
    Row {
        name: "open-folder",
        attack: "plants a link in the worker's folder while that is open, at its first start",
        has: "a user of that host",
        meant: Refusal::Ignored,
        slow: false,
        play: |ground| host::open_folder(ground).boxed_local(),
    },
    Row {
        name: "stays-manager",
        attack: "does nothing for its demotion, and stays a manager",
        has: "a manager's host",
        meant: Refusal::Ignored,
        slow: true,
        play: |ground| past::stays_manager(ground).boxed_local(),
    },
];
