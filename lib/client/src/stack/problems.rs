//! Finds everything that would stop a deployment, in the files and in the cluster, and reports it together.
//!
//! A plan runs these checks, so nothing has been changed or built yet.

use std::collections::{BTreeMap, BTreeSet};

use bulkhead_compose::value::mount::SLOT;
use bulkhead_compose::value::pull_policy::PullPolicy;
use bulkhead_compose::{ResourceDefinition, StackFileFinding, render_warnings};
use bulkhead_proto::object::StateObject;
use bulkhead_proto::spec::validate::validate_stack;
use bulkhead_proto::text::printable;
use bulkhead_proto::wire::{
    Config, DeployStackResponse, Secret, ServiceSpec, StackChange, StackProblem, Volume,
};
use bulkhead_proto::{selector, stack_name};

use super::signing::is_missing_signature;
use super::{LoadedStack, Placement, PlanOptions, count};
use crate::connection::ApiConnection;
use crate::error::{ClientError, Code};
use crate::image;
use crate::{Event, Frontend};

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

    fn report(&self, frontend: &mut dyn Frontend) {
        let (code, message) = (self.code.as_str(), self.text.clone());
        frontend.report(Event::Problem { code, message });
    }
}

impl From<&ClientError> for DeploymentProblem {
    fn from(error: &ClientError) -> Self {
        Self::new(error.code(), error.subject(), error.reason(), error.help())
    }
}

impl LoadedStack {
    /// Returns the errors and the denied settings in the stack's files, and their warnings if there is no error.
    pub fn findings(&self) -> Vec<&StackFileFinding> {
        let application = &self.application;
        let mut findings = vec![&application.errors, &application.denied];
        findings.extend(application.errors.is_empty().then_some(&application.warned));
        findings.into_iter().flatten().collect()
    }

    /// Runs the checks that need no cluster. Reports an [`Event::Problem`] for each problem that [`Self::findings`] does
    /// not list, and fails if there is any problem.
    pub fn validate(&self, frontend: &mut dyn Frontend) -> Result<(), ClientError> {
        let application = &self.application;
        let mut problems = self.service_problems();
        // The specs of an invalid file are incomplete, and would repeat its findings.
        if problems.is_empty() && application.errors.is_empty() {
            let errors = validate_stack(&self.specs.services).into_iter();
            problems.extend(errors.map(|(name, error)| {
                let reason = format!("{}: {}", error.field, error.problem);
                DeploymentProblem::new(Code::BadField, name, &reason, error.hint)
            }));
        }
        problems.iter().for_each(|problem| problem.report(frontend));
        problems.extend(self.finding_problems());
        self.conclude(frontend, &problems)?;
        if application.denied.iter().any(|finding| finding.is_grantable) {
            frontend
                .info("the stack needs grants for the bind mounts, devices or host networks that it uses");
        }
        Ok(())
    }

    /// Reports the problems that need no cluster, for a caller that cannot connect because of `cause`. Returns the error
    /// that summarizes them, or `cause` if there is none.
    pub fn check_without_cluster(&self, cause: ClientError, frontend: &mut dyn Frontend) -> ClientError {
        let problems = self.local_problems(frontend);
        self.report_problems(&problems, Some(&cause), frontend)
            .err()
            .unwrap_or(cause)
    }

    /// Runs all checks of a stack, and reports the warnings and the problems. Returns the managers' dry run if there is no
    /// problem.
    pub(super) async fn check(
        &mut self,
        frontend: &mut dyn Frontend,
        connection: &mut ApiConnection,
        wanted: &PlanOptions,
    ) -> Result<DeployStackResponse, ClientError> {
        let mut problems = self.local_problems(frontend);
        if !self.has_valid_name() || self.specs.services.is_empty() {
            self.report_problems(&problems, None, frontend)?;
            return self.send_deploy(connection, wanted, true).await;
        }
        let response = self.add_cluster_problems(connection, wanted, &mut problems).await;
        self.report_problems(&problems, response.as_ref().err(), frontend)?;
        response
    }

    fn has_valid_name(&self) -> bool {
        selector::validate_new_name(&self.name).is_ok()
    }

    /// Reports the warnings of the stack's files, and returns the problems that do not depend on a cluster.
    fn local_problems(&self, frontend: &mut dyn Frontend) -> Vec<DeploymentProblem> {
        if self.application.errors.is_empty() {
            for line in render_warnings(&self.application.warned, &self.file) {
                frontend.warn(&line);
            }
        }
        let mut problems = self.finding_problems();
        problems.extend(self.service_problems());
        problems.extend(self.values.errors.iter().map(DeploymentProblem::from));
        if !self.has_valid_name() && !self.application.files.is_empty() {
            let reason = format!("'{}' is not a valid stack name", self.name);
            let help = "give the name after the flags, like: bulkhead stack deploy shop";
            problems.push(DeploymentProblem::new(Code::BadField, "STACK", &reason, help));
        }
        problems
    }

    /// Reports `problems`, and fails if there are any. `unchecked` is the reason why no cluster has checked the stack.
    fn report_problems(
        &self,
        problems: &[DeploymentProblem],
        unchecked: Option<&ClientError>,
        frontend: &mut dyn Frontend,
    ) -> Result<(), ClientError> {
        problems.iter().for_each(|problem| problem.report(frontend));
        let denied = self.application.denied.iter();
        let grantable: Vec<_> = denied.filter(|finding| finding.is_grantable).collect();
        if let Some(error) = unchecked.filter(|_| !problems.is_empty()) {
            grantable
                .iter()
                .for_each(|finding| frontend.warn(&finding.render(&self.file)));
            frontend.info(&format!(
                "the stack was not checked against a cluster: {}",
                error.reason()
            ));
        } else if !grantable.is_empty() && !problems.is_empty() {
            frontend.info(
                "besides its grant, a host resource needs an entry in /etc/bulkhead/allowlist on the host",
            );
        }
        self.conclude(frontend, problems)
    }

    /// Fails if validation found problems in the stack. Otherwise reports how the deployed services will
    /// behave differently from what the stack file specifies.
    fn conclude(
        &self,
        frontend: &mut dyn Frontend,
        problems: &[DeploymentProblem],
    ) -> Result<(), ClientError> {
        if let Some(code) = summary_code(problems) {
            let reason = format!("the stack has {}", count(problems.len(), "problem"));
            let help = "fix each problem as shown above; nothing was changed";
            return Err(ClientError::new(code, &self.file, reason, help));
        }
        self.specs.notes.iter().for_each(|note| frontend.warn(note));
        let files = self
            .application
            .files
            .iter()
            .map(|path| path.display().to_string());
        let files = files.collect::<Vec<_>>().join(" + ");
        let services = count(self.specs.services.len(), "service");
        frontend.info(&format!("{files}: {services} can be deployed"));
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
            problems.extend(errors.map(|error| DeploymentProblem::from(&ClientError::from(error.clone()))));
        }
        problems
    }

    /// Adds the problems that depend on the cluster's state, or on the managers' validation. Returns their dry run.
    async fn add_cluster_problems(
        &mut self,
        connection: &mut ApiConnection,
        wanted: &PlanOptions,
        problems: &mut Vec<DeploymentProblem>,
    ) -> Result<DeployStackResponse, ClientError> {
        self.find_uploads(connection).await?;
        Box::pin(self.pin_port_ranges(connection)).await?;
        Box::pin(self.keep_open_ports(connection)).await?;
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
        let certificates = specs()
            .flat_map(|spec| &spec.ingress)
            .map(|route| &route.certificate);
        let secrets = secrets
            .chain(certificates.filter(|name| !name.is_empty()))
            .chain(self.application.backup_secrets());
        problems.extend(
            missing_external::<Secret>(connection, &self.name, secrets, &self.application.secrets).await?,
        );
        let configs = specs().flat_map(|spec| &spec.configs).map(|config| &config.name);
        problems.extend(
            missing_external::<Config>(connection, &self.name, configs, &self.application.configs).await?,
        );
        // A task would create a missing volume, and start without its data.
        let volumes = specs().flat_map(|spec| &spec.volumes).map(|mount| &mount.source);
        let declared = self.application.volumes.iter();
        let volumes = volumes.chain(
            declared
                .filter(|(_, volume)| volume.backup.is_some())
                .map(|(key, _)| key),
        );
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
        Ok(response)
    }
}

/// Returns a problem for each resource in `used` that the stack file marks as external, but that does not
/// exist in the cluster.
async fn missing_external<T: StateObject + Default>(
    connection: &mut ApiConnection,
    stack: &str,
    used: impl Iterator<Item = &String>,
    defined: &BTreeMap<String, ResourceDefinition>,
) -> Result<Vec<DeploymentProblem>, ClientError> {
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
            Placement::of(placement).describe().join("\n  ")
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
