//! `trust publisher`: manages the rules that allow the images that a publisher has signed with cosign.

use std::path::PathBuf;

use bulkhead_client::trust::SigningSession;
use bulkhead_client::trust::keys::read_public_key;
use bulkhead_trust::{PublisherRule, RepositoryEditor, RoleSigners, TrustError, path, role};
use clap::Subcommand;
use serde::Serialize;

use crate::app::CliInvocation;
use crate::error::{CliError, Code};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, to_value};

/// Subcommands of `trust publisher`.
#[derive(Debug, Subcommand)]
pub(super) enum PublisherCommand {
    /// Allow the images of some repositories if they have a cosign signature by a key
    Add {
        /// A repository, like nginx, or a prefix of repositories, like 'registry.example/acme/*'
        #[arg(value_parser = repositories)]
        repositories: String,
        /// The publisher's public key, such as cosign.pub
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Remove publisher rules. Images that only these rules allowed can no longer start
    #[command(visible_alias = "remove")]
    Rm {
        /// The repositories, as 'trust publisher ls' shows them
        #[arg(value_parser = repositories)]
        repositories: String,
        /// Remove only the rule with this key [default: all rules for these repositories]
        #[arg(long, value_name = "KEY_ID")]
        key: Option<String>,
    },
    /// List the trusted publishers and their repositories
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
}

fn repositories(text: &str) -> Result<String, String> {
    match path::repository_patterns(text) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("expected an image name without a tag, which may end with '*'".into()),
    }
}

pub(super) async fn run(app: &mut CliInvocation<'_>, command: PublisherCommand) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    match command {
        PublisherCommand::Ls(filters) => list(app, &session.policy().publishers, &filters),
        PublisherCommand::Add { repositories, key } => {
            let description = format!("trust the publisher of {repositories}");
            let rule = PublisherRule {
                repositories,
                key: read_public_key(&key)?,
            };
            let add = |rules: &mut Vec<PublisherRule>| {
                if !rules.contains(&rule) {
                    rules.push(rule.clone());
                }
            };
            change_rules(app, &mut session, &description, add).await
        }
        PublisherCommand::Rm { repositories, key } => {
            let patterns = path::repository_patterns(&repositories);
            let is_selected = |rule: &PublisherRule| {
                path::repository_patterns(&rule.repositories) == patterns
                    && key.as_ref().is_none_or(|id| rule.key.id().starts_with(id))
            };
            if !session.policy().publishers.iter().any(is_selected) {
                let (subject, help) = (
                    format!("publisher {repositories}"),
                    "'bulkhead trust publisher ls' lists the rules",
                );
                return Err(CliError::new(
                    Code::NotFound,
                    subject,
                    "there is no such publisher rule",
                    help,
                ));
            }
            let description = format!("remove the publisher of {repositories}");
            let remove = |rules: &mut Vec<PublisherRule>| rules.retain(|rule| !is_selected(rule));
            change_rules(app, &mut session, &description, remove).await?;
            app.info("running tasks keep running; 'bulkhead trust check' lists the services that can no longer start new ones");
            Ok(())
        }
    }
}

/// Changes the list of trusted image publishers, and signs and publishes the change.
async fn change_rules(
    app: &mut CliInvocation<'_>,
    session: &mut SigningSession,
    description: &str,
    change: impl Fn(&mut Vec<PublisherRule>),
) -> Result<(), CliError> {
    session.require_key_holders()?;
    // The verified root says which key the managers have.
    let managers = session
        .roles()?
        .into_iter()
        .find(|(name, _)| name == role::SNAPSHOT);
    let (_, managers) = managers.ok_or_else(|| TrustError::Missing {
        role: role::SNAPSHOT.to_owned(),
    })?;
    let edit = |editor: &mut RepositoryEditor<'_>| edit_rules(editor, &managers, &change);
    Box::pin(session.submit(app, description, edit)).await.map(drop)
}

/// Updates the publisher rules in the trust policy, and delegates exactly the image repositories of those
/// rules to the managers' signing key.
fn edit_rules(
    editor: &mut RepositoryEditor<'_>,
    managers: &RoleSigners,
    change: impl Fn(&mut Vec<PublisherRule>),
) -> Result<(), TrustError> {
    let mut policy = editor.document(role::TARGETS)?.policy()?;
    change(&mut policy.publishers);
    editor.set_policy(&policy)?;
    let patterns = policy
        .publishers
        .iter()
        .filter_map(|rule| path::repository_patterns(&rule.repositories).ok());
    let mut patterns: Vec<String> = patterns.flatten().collect();
    patterns.sort_unstable();
    patterns.dedup();
    if patterns.is_empty() {
        editor.remove_delegation(role::PUBLISHERS)
    } else {
        editor.delegate(role::PUBLISHERS, managers, patterns)
    }
}

/// A publisher rule in the JSON output.
#[derive(Serialize)]
struct PublisherJson<'a> {
    /// The repositories that the rule covers.
    name: &'a str,
    /// The ID of the key.
    key: &'a str,
}

fn list(app: &mut CliInvocation<'_>, rules: &[PublisherRule], filters: &FilterArgs) -> Result<(), CliError> {
    let row = |rule: &PublisherRule| OutputTableRow {
        id: rule.repositories.clone(),
        cells: vec![rule.repositories.clone(), rule.key.to_string()],
        json: to_value(PublisherJson {
            name: &rule.repositories,
            key: rule.key.id(),
        }),
    };
    let listing = OutputTable {
        headers: &["REPOSITORIES", "KEY"],
        keys: &["name", "key"],
        rows: rules.iter().map(row).collect(),
    };
    app.list(listing, filters)
}
