//! Finds everything that would stop a deployment, in the files and in the cluster, and reports it together.
//!
//! `plan` and `deploy` run the same checks before they change or build anything.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_compose::value::mount::SLOT;
use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_compose::{ResourceDefinition, StackFileFinding, render_warnings};
use bulkhead_proto::object::StateObject;
use bulkhead_proto::stack_name;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{Config, Secret, ServiceSpec, StackChange, StackProblem, Volume};

use super::signing::is_missing_signature;
use super::{DeployOptions, LoadedStack, count, format_placement};
use crate::app::CliInvocation;
use crate::client::connection::ApiConnection;
use crate::commands::image;
use crate::error::{CliError, Code};

/// A reason why a stack cannot be deployed.
#[derive(Debug)]
struct DeploymentProblem {
    code: Code,
    /// The description of the problem, with the fix on a line of its own.
    text: String,
}

impl DeploymentProblem {
    fn new(code: Code, subject: &str, reason: &str, help: &str) -> Self {
        let (subject, reason, help) = (printable(subject), printable(reason), printable(help));
        let text = format!("{subject}: {reason}\n    {help}");
        Self { code, text }
    }
}

impl From<&CliError> for DeploymentProblem {
    fn from(error: &CliError) -> Self {
        Self::new(error.code(), error.subject(), error.reason(), error.help())
    }
}

impl LoadedStack {
    /// Runs the checks of a stack that need no cluster, and prints every warning and problem.
    pub(super) fn validate(&self, app: &mut CliInvocation<'_>) -> Result<(), CliError> {
        let application = &self.application;
        let mut findings = vec![&application.errors, &application.denied];
        findings.extend(application.errors.is_empty().then_some(&application.warned));
        for finding in findings.into_iter().flatten() {
            app.print(&format!("{}\n", finding.render(&self.file)))?;
        }
        let mut problems = self.service_problems();
        problems
            .iter()
            .for_each(|problem| app.print_stderr(&problem.text));
        problems.extend(self.finding_problems());
        self.conclude(app, &problems)?;
        if application.denied.iter().any(|finding| finding.is_grantable) {
            app.info("the stack needs grants for the bind mounts, devices or host networks that it uses");
        }
        Ok(())
    }

    /// Runs all checks of a stack, and prints the warnings and the problems. Returns a connection to the
    /// cluster if there is no problem.
    pub(super) async fn check(
        &mut self,
        app: &mut CliInvocation<'_>,
        wanted: &DeployOptions,
    ) -> Result<ApiConnection, CliError> {
        if self.application.errors.is_empty() {
            for line in render_warnings(&self.application.warned, &self.file) {
                app.info(&line);
            }
        }
        let mut problems = self.finding_problems();
        problems.extend(self.service_problems());
        problems.extend(self.values.errors.iter().map(DeploymentProblem::from));
        let has_valid_name = crate::args::parsers::name(&self.name).is_ok();
        if !has_valid_name && !self.application.files.is_empty() {
            let reason = format!("'{}' is not a valid stack name", self.name);
            let help = "give the name after the flags, like: bulkhead stack deploy shop";
            problems.push(DeploymentProblem::new(Code::BadField, "STACK", &reason, help));
        }
        let mut connection = app.connect();
        if has_valid_name
            && !self.specs.services.is_empty()
            && let Ok(open) = &mut connection
            && let Err(error) = self.add_cluster_problems(open, wanted, &mut problems).await
        {
            connection = Err(error);
        }
        problems
            .iter()
            .for_each(|problem| app.print_stderr(&problem.text));
        let denied = self.application.denied.iter();
        let grantable: Vec<_> = denied.filter(|finding| finding.is_grantable).collect();
        if let Some(error) = connection.as_ref().err().filter(|_| !problems.is_empty()) {
            grantable
                .iter()
                .for_each(|finding| app.print_stderr(&finding.render(&self.file)));
            app.info(&format!(
                "the stack was not checked against a cluster: {}",
                error.reason()
            ));
        } else if !grantable.is_empty() && !problems.is_empty() {
            app.info(
                "besides its grant, a host resource needs an entry in /etc/bulkhead/allowlist on the host",
            );
        }
        self.conclude(app, &problems)?;
        connection
    }

    /// Fails if validation found problems in the stack. Otherwise prints how the deployed services will
    /// behave differently from what the stack file specifies.
    fn conclude(&self, app: &mut CliInvocation<'_>, problems: &[DeploymentProblem]) -> Result<(), CliError> {
        if let Some(code) = summary_code(problems) {
            let reason = format!("the stack has {}", count(problems.len(), "problem"));
            let help = "fix each problem as shown above; nothing was changed";
            return Err(CliError::new(code, &self.file, reason, help));
        }
        self.specs.notes.iter().for_each(|note| app.info(note));
        let files = self
            .application
            .files
            .iter()
            .map(|path| path.display().to_string());
        let files = files.collect::<Vec<_>>().join(" + ");
        let services = count(self.specs.services.len(), "service");
        app.info(&format!("{files}: {services} can be deployed"));
        Ok(())
    }

    /// Returns the problems in the stack's files: validation errors, and settings that Bulkhead never allows.
    fn finding_problems(&self) -> Vec<DeploymentProblem> {
        let problem = |code, finding: &StackFileFinding| DeploymentProblem {
            code,
            text: finding.render(&self.file),
        };
        let errors = self
            .application
            .errors
            .iter()
            .map(|error| problem(Code::Invalid, error));
        let denials = self.application.ungrantable_denials();
        errors
            .chain(denials.map(|denial| problem(Code::Denied, denial)))
            .collect()
    }

    /// Returns the reasons why services cannot be deployed although their definitions are valid.
    fn service_problems(&self) -> Vec<DeploymentProblem> {
        let problem = |error: &String| DeploymentProblem {
            code: Code::Invalid,
            text: printable(error),
        };
        let mut problems: Vec<DeploymentProblem> = self.specs.errors.iter().map(problem).collect();
        // An unreadable, denied or undefined file already has a finding.
        if self.finding_problems().is_empty() {
            let errors = self.layers.iter().filter_map(|layer| layer.as_ref().err());
            problems.extend(errors.map(|error| DeploymentProblem::from(&CliError::from(error.clone()))));
        }
        problems
    }

    /// Adds the problems that depend on the cluster's state, or on the managers' validation.
    async fn add_cluster_problems(
        &mut self,
        connection: &mut ApiConnection,
        wanted: &DeployOptions,
        problems: &mut Vec<DeploymentProblem>,
    ) -> Result<(), CliError> {
        self.find_uploads(connection).await?;
        let response = self.send_deploy(connection, wanted, true).await?;
        let problem = |found: &StackProblem| {
            let subject = if found.service.is_empty() {
                &self.name
            } else {
                &found.service
            };
            let code = Code::parse(&found.code).unwrap_or(Code::Invalid);
            DeploymentProblem::new(code, subject, &found.message, &found.hint)
        };
        let found = response.problems.iter();
        problems.extend(found.filter(|found| !is_missing_signature(found)).map(problem));
        let specs = || self.application.services.iter().map(|service| &service.spec);
        let secrets = specs()
            .flat_map(|spec| &spec.secrets)
            .map(|secret| &secret.source);
        problems.extend(
            missing_external::<Secret>(connection, &self.name, secrets, &self.application.secrets).await?,
        );
        let configs = specs().flat_map(|spec| &spec.configs).map(|config| &config.name);
        problems.extend(
            missing_external::<Config>(connection, &self.name, configs, &self.application.configs).await?,
        );
        // A task would create a missing volume, and start without its data.
        let volumes = specs().flat_map(|spec| &spec.volumes).map(|mount| &mount.source);
        problems.extend(
            missing_external::<Volume>(connection, &self.name, volumes, &self.application.volumes).await?,
        );
        for (name, policy) in self.images_to_pull(wanted) {
            // With these policies, nothing is pulled, and the image must be in the cluster.
            if matches!(policy, Some(PullPolicy::Never | PullPolicy::Build)) {
                let resolved = image::resolve_quietly(connection, &self.name, &name, policy).await;
                problems.extend(resolved.as_ref().err().map(DeploymentProblem::from));
            }
        }
        // A service that no node can run does not stop a deployment, but the user should learn of it now. A missing
        // grant has that effect too, and is already listed.
        if !problems.is_empty() {
            let is_listed =
                |spec: &ServiceSpec| response.problems.iter().any(|found| found.service == spec.name);
            let changes = response.changes.iter();
            problems.extend(
                changes
                    .filter(|change| !change.after.as_ref().is_some_and(is_listed))
                    .filter_map(unplaceable),
            );
        }
        Ok(())
    }
}

/// Returns a problem for each resource in `used` that the stack file marks as external, but that does not
/// exist in the cluster.
async fn missing_external<T: StateObject + Default>(
    connection: &mut ApiConnection,
    stack: &str,
    used: impl Iterator<Item = &String>,
    defined: &BTreeMap<String, ResourceDefinition>,
) -> Result<Vec<DeploymentProblem>, CliError> {
    let external = used
        .filter_map(|key| defined.get(key))
        .filter(|resource| resource.external);
    // A name with the slot placeholder stands for one volume per replica, which the replicas create.
    let names = external.map(|resource| &resource.name);
    let names: BTreeSet<&String> = names.filter(|name| !name.contains(SLOT)).collect();
    let arguments = if T::KIND == Volume::KIND { "" } else { " FILE" };
    let noun = T::ABOUT.noun;
    let mut problems = Vec::new();
    for name in names {
        match connection.get::<T>(name).await {
            Ok(_) => {}
            Err(error) if error.code() == Code::NotFound => {
                let (subject, reason) = (format!("{noun} {name}"), "it is external, but not in the cluster");
                let quoted = shlex::try_quote(name).unwrap_or("NAME".into());
                // A user cannot tell an object of another owner from a missing one.
                let share = stack_name::share_command(T::KIND, name, stack);
                let command =
                    format!("bulkhead {noun} create {quoted}{arguments}  # or, if it exists: {share}");
                problems.push(DeploymentProblem::new(
                    Code::UnknownReference,
                    &subject,
                    reason,
                    &command,
                ));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(problems)
}

/// Returns a problem if no node can ever run the changed service.
fn unplaceable(change: &StackChange) -> Option<DeploymentProblem> {
    let placement = change
        .placement
        .as_ref()
        .filter(|placement| !placement.schedulable_when_empty)?;
    Some(DeploymentProblem {
        code: Code::Unplaceable,
        text: format!(
            "{}: {}",
            change.after.as_ref()?.name,
            format_placement(placement).join("\n  ")
        ),
    })
}

/// Returns the error code that summarizes a list of problems. The code for an invalid file takes precedence,
/// followed by the code for a denied setting.
fn summary_code(problems: &[DeploymentProblem]) -> Option<Code> {
    let codes = || problems.iter().map(|problem| problem.code);
    let preferred = [Code::Invalid, Code::Denied].into_iter();
    preferred
        .chain(codes())
        .find(|wanted| codes().any(|code| code == *wanted))
}
