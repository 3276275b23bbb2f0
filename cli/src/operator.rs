//! `operator`: manages who may command the cluster. Private keys are never sent to the cluster: a key is made
//! by its user, or by the operator who hands it over.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use bulkhead_proto::limits;
use bulkhead_proto::object::OPERATOR;
use bulkhead_proto::wire::{IssueOperatorRequest, Listed, Node};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::app::App;
use crate::cluster::{Admission, new_key, read_ticket};
use crate::command::duration_in;
use crate::connection::{Control, Patience, listing_of};
use crate::context;
use crate::key;
use crate::new_file::{claim, give_up};
use crate::noun::{self, Known};
use crate::output::{Filters, Listing, Row, text};
use crate::quantity;
use crate::refusal::{Code, OrRefuse as _, Refusal};

/// What can be done with operators.
#[derive(Debug, Subcommand)]
pub(crate) enum OperatorVerb {
    /// Makes a key and certificate for another operator
    Issue {
        /// The operator's name
        name: String,
        /// Writes a key file to hand on, instead of a context of that name
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// How long the certificate is valid
        #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = duration_in(VALIDITIES))]
        ttl: Duration,
    },
    /// Joins as an operator with a ticket, and creates a context with the new key
    Join(Join),
    /// Lists the operators
    #[command(visible_alias = "list")]
    Ls(Filters),
    /// Revokes the access of operators for ever
    #[command(visible_alias = "rm")]
    Revoke {
        /// Names or ids; the first 12 characters of an id are enough
        #[arg(required = true, value_name = "OPERATOR")]
        operators: Vec<String>,
    },
}

/// Flags of `operator join`.
#[derive(Debug, Args)]
pub(crate) struct Join {
    #[command(flatten)]
    admission: Admission,
    /// Your name in the cluster [default: the user's]
    #[arg(long)]
    name: Option<String>,
}

/// How long the certificate of an operator may be valid.
const VALIDITIES: RangeInclusive<Duration> = Duration::from_secs(60)..=limits::NODE_CERTIFICATE_VALIDITY;

pub(crate) async fn run(verb: OperatorVerb, app: &mut App<'_>) -> Result<(), Refusal> {
    match verb {
        OperatorVerb::Issue { name, output, ttl } => issue(app, name, output, ttl).await,
        OperatorVerb::Join(Join { admission, name }) => {
            let ticket = read_ticket(&admission.ticket_file)?;
            let contexts = app.contexts();
            let context = contexts.create(&app.new_context_name())?;
            let name = name.unwrap_or_else(|| app.environment.user.clone());
            let mut progress = app.progress();
            let joined = context.enrol(&ticket, admission.addresses, name, &mut progress);
            joined.await.inspect_err(|_| contexts.discard(&context))?;
            contexts.select(&context.name)?;
            app.print(&format!("{}\n", context.name))
        }
        OperatorVerb::Ls(filters) => ls(app, &filters).await,
        OperatorVerb::Revoke { operators } => {
            app.confirm(&format!("Revoke {}?", operators.join(", ")))?;
            noun::rm(app, OPERATOR, &operators, false, Known::ById).await
        }
    }
}

async fn issue(
    app: &mut App<'_>,
    name: String,
    output: Option<PathBuf>,
    ttl: Duration,
) -> Result<(), Refusal> {
    let (key, csr) = new_key()?;
    let mut connection = app.connect()?;
    let place = format!("operator {name}");
    let request = IssueOperatorRequest {
        request_id: text::new_id().to_vec(),
        node_id: text::new_id().to_vec(),
        name: name.clone(),
        csr,
        validity_ms: quantity::in_millis(ttl),
    };
    // This is awaited only once the key has a place: an operator whose key is lost would stay listed.
    let issued = connection.change_within(Patience::SIGNING, &place, request, Control::issue_operator);
    if let Some(path) = output {
        claim(&path)?;
        let answer = issued.await.inspect_err(|_| give_up(&path))?;
        key::save(&path, key, &answer)?;
        let file = path.display();
        app.say(&format!(
            "hand the file over securely; its owner runs: bulkhead context import NAME {file}"
        ));
        return app.print_id(&answer.node_id);
    }
    let name = context::name(&name).or_refuse(Code::BadField, "name", "or write a file with -o")?;
    let contexts = app.contexts();
    let context = contexts.create(&name)?;
    let answer = issued.await.inspect_err(|_| contexts.discard(&context))?;
    context.keep(key, &answer)?;
    app.say(&format!("the key is in the context '{name}'"));
    app.print_id(&answer.node_id)
}

async fn ls(app: &mut App<'_>, filters: &Filters) -> Result<(), Refusal> {
    let operators = app.connect()?.list(listing_of(OPERATOR)).await?;
    let row = |node: &Node| {
        let id = text::id(&node.id);
        let ends = node.keys.last().map_or(0, |key| key.not_after);
        Row {
            cells: vec![app.id_cell(&id), node.name.clone(), text::from_now(ends)],
            json: json!({
                "id": id, "name": node.name, "certificate_not_after": text::time(ends),
                "created_at": text::time(noun::created_at(node)),
            }),
            id,
        }
    };
    let listing = Listing {
        headers: &["ID", "NAME", "CERTIFICATE ENDS"],
        keys: &["id", "name"],
        rows: operators.iter().filter_map(Listed::of).map(row).collect(),
    };
    app.list(listing, filters)
}
