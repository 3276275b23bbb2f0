//! `bulkhead-provider control`: executes the CLI's requests on the provider's host.

use std::fs::{self, File};
use std::io::{self, BufRead as _, Read, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::context::unwritable;
use bulkhead_client::credential::ClientCredential;
use bulkhead_client::error::{ClientError, Code, ResultExt as _};
use bulkhead_client::login::parse_token;
use bulkhead_client::trust::pin::InheritedPins;
use bulkhead_os_builder::OsImageDirectory;
use bulkhead_os_protocol::instance::InstanceConfig;
use bulkhead_proto::ClusterId;
use serde::Serialize;
use serde_json::Value;

use super::restart::start_stopped_machines;
use super::{
    ControlRequest, ControlResponse, MAX_MESSAGE_BYTES, MachineObservation, PassedVariables,
    ProviderHostStatus, VERSION,
};
use crate::daemon::service::{ProviderService, ServiceStart};
use crate::daemon::{log_in, stored_context};
use crate::host::cluster_file::ProviderSection;
use crate::host::environment::ProviderEnvironment;
use crate::host::state::{
    ClusterStateDirectory, ProviderDirectory, create_private, list_directory, wait_for_lock,
};
use crate::host::{image_error, provider_error};
use crate::machine::check_name;
use crate::patient::PatientDriver;
use crate::trust::os_image::OsImageIdentity;
use crate::{CreateRequest, GroupSettings, Machine, MachineName, MachineState, ProviderError};

/// The epoch of a new cluster.
const FIRST_EPOCH: u64 = 1;
const MAX_IMAGE_FILES: usize = 16;
const MAX_IMAGE_FILE_BYTES: u64 = 512 << 20;

/// Executes the requests on the standard input for the provider `name`, until the input ends.
pub async fn serve(state: ClusterStateDirectory, name: &str, cluster: ClusterId) -> Result<(), ClientError> {
    let help = "run the command again; bulkhead and bulkhead-provider must have the same version";
    let host = ProviderHost {
        provider: state.provider(name),
        state,
        cluster,
    };
    send(&ControlResponse::Done(VERSION.into()));
    loop {
        let mut line = Vec::new();
        let read = io::stdin()
            .lock()
            .take(MAX_MESSAGE_BYTES)
            .read_until(b'\n', &mut line);
        if read.or_error(Code::Unreadable, "request", help)? == 0 {
            return Ok(());
        }
        // The parser's message may quote a secret.
        let request = serde_json::from_slice(&line).map_err(|_| "the request is malformed");
        let request: ControlRequest = request.or_error(Code::Invalid, "request", help)?;
        let has_payload = matches!(request, ControlRequest::ReceiveImage(_));
        match Box::pin(host.execute(request)).await {
            Ok(result) => send(&ControlResponse::Done(result)),
            Err(error) => {
                send(&ControlResponse::Failed {
                    code: error.code().as_str().to_owned(),
                    subject: error.subject().to_owned(),
                    reason: error.reason().to_owned(),
                    help: error.help().to_owned(),
                });
                // The rest of an image must not be taken for requests.
                if has_payload {
                    return Ok(());
                }
            }
        }
    }
}

/// Sends a message to the CLI. If the CLI is gone, the request still finishes, and then the input ends.
pub(super) fn send(response: &ControlResponse) {
    let line = serde_json::to_string(response).expect("all keys are strings");
    let _ = writeln!(io::stdout(), "{line}");
}

/// One provider of one cluster on this host.
pub(super) struct ProviderHost {
    state: ClusterStateDirectory,
    pub(super) provider: ProviderDirectory,
    pub(super) cluster: ClusterId,
}

impl ProviderHost {
    async fn execute(&self, request: ControlRequest) -> Result<Value, ClientError> {
        self.state.check_owner(self.cluster)?;
        // The session of an interrupted command may still be executing its last request.
        let _lock = wait_for_lock(&self.provider.path, "control-lock")?;
        match request {
            ControlRequest::EnterEnvironment(passed) => encode(self.enter_environment(passed.as_ref())),
            ControlRequest::Status => encode(self.status()),
            ControlRequest::FindImage(identity) => encode(Ok(self.find_image(&identity))),
            ControlRequest::ReceiveImage(files) => {
                encode(self.receive_image(&files, &mut io::stdin().lock()))
            }
            ControlRequest::RetainImages(digests) => encode(self.state.images().retain(&digests)),
            ControlRequest::Validate {
                section,
                group,
                settings,
                image,
            } => {
                let image = open_image(image.as_deref())?;
                let result = self.driver(&section)?.validate(&settings, image.as_ref());
                let subject = format!("{}, group {group}", self.provider.name);
                encode(result.map_err(|error| provider_error(&subject, &error)))
            }
            ControlRequest::Configure(section) => encode(self.configure(&section).await),
            ControlRequest::CreateFirstMachine {
                config,
                settings,
                image,
            } => encode(self.create_first_machine(&config, &settings, image.as_deref())),
            ControlRequest::ObserveMachine(name) => {
                let driver = self.driver(&self.provider.required_section()?)?;
                let machines = driver.list().map_err(|error| self.failed(&error))?;
                let machine = machines.iter().find(|machine| machine.name.as_str() == name);
                encode(Ok(observe(&driver, machine)))
            }
            ControlRequest::DiscardMachine(name) => encode(self.discard_machine(&name)),
            ControlRequest::StartMachines(selection, check) => {
                encode(Box::pin(start_stopped_machines(self, &selection, check)).await)
            }
            ControlRequest::LogIn(token) => encode(Box::pin(self.replace_credential(&token)).await),
            ControlRequest::AddManagers(addresses) => encode(
                stored_context(&self.provider).map_or(Ok(()), |context| context.add_managers(&addresses)),
            ),
            ControlRequest::InheritPins(pins) => encode(Box::pin(self.inherit_pins(&pins)).await),
            ControlRequest::Start => encode(self.start().await),
            ControlRequest::Stop => encode(self.service().remove().await),
            ControlRequest::DestroyMachines => {
                let mut report =
                    |name: &MachineName| send(&ControlResponse::Info(format!("destroyed {name}")));
                let result = self
                    .driver(&self.provider.required_section()?)?
                    .destroy_all(&mut report);
                encode(result.map_err(|error| self.failed(&error)))
            }
            ControlRequest::RemoveFiles => encode(self.state.remove_provider(&self.provider)),
        }
    }

    /// Gives the session the environment that the provider has as a service, so that both see the same machines.
    fn enter_environment(&self, passed: Option<&PassedVariables>) -> Result<&'static str, ClientError> {
        let environment = match (passed, self.provider.environment()?) {
            (Some(passed), stored) => {
                ProviderEnvironment::current().select(passed, &stored.unwrap_or_default())?
            }
            (None, Some(stored)) => stored,
            // Release 0.1.0 stores none.
            (None, None) => return Ok(VERSION),
        };
        Err(environment.restart_process())
    }

    fn status(&self) -> Result<ProviderHostStatus, ClientError> {
        Ok(ProviderHostStatus {
            section: self.provider.section()?.map(Box::new),
            key_id: self
                .credential()
                .ok()
                .map(|credential| credential.key_id().as_bytes().to_vec()),
            managers: self.provider.context().managers().unwrap_or_default(),
        })
    }

    fn find_image(&self, identity: &OsImageIdentity) -> Option<PathBuf> {
        Some(self.state.images().copy_of(identity)?.directory().to_owned())
    }

    fn receive_image(&self, files: &[(String, u64)], input: &mut impl Read) -> Result<PathBuf, ClientError> {
        let directory = self.provider.path.join("upload");
        // An interrupted upload may have left it. If it stays, no file can be created in it.
        let _ = fs::remove_dir_all(&directory);
        create_private(&directory)?;
        let stored = receive_files(&directory, files, input)
            .or_error(
                Code::Unwritable,
                directory.display(),
                "check the free space, and run the command again",
            )
            .and_then(|()| OsImageDirectory::open(&directory).map_err(image_error))
            .and_then(|image| self.state.images().add(&image));
        fs::remove_dir_all(&directory).map_err(|error| unwritable(&directory, error))?;
        Ok(stored?.directory().to_owned())
    }

    async fn configure(&self, section: &ProviderSection) -> Result<(), ClientError> {
        let (stored, environment) = (self.provider.section()?, ProviderEnvironment::current());
        if stored.as_ref() == Some(section) && self.provider.environment()?.as_ref() == Some(&environment) {
            return Ok(());
        }
        if let Some(stored) = &stored {
            self.check_finds_machines(stored, section)?;
        }
        // A provider with an invalid trust file would not start again.
        self.provider.trust(section, self.cluster)?;
        let was_running = self.service().is_running()?;
        self.service().stop().await?;
        self.state.save_owner(self.cluster)?;
        self.provider.save_environment(&environment)?;
        self.provider.save_section(section)?;
        if was_running {
            self.start().await?;
        }
        Ok(())
    }

    /// Fails if the provider no longer lists a machine with the new section and environment. The managers would take that
    /// machine for gone, and nothing would destroy it.
    fn check_finds_machines(&self, old: &ProviderSection, new: &ProviderSection) -> Result<(), ClientError> {
        let list =
            |section: &ProviderSection| self.driver(section)?.list().map_err(|error| self.failed(&error));
        // The change may repair a section that does not work.
        let before = if old == new {
            Vec::new()
        } else {
            list(old).unwrap_or_default()
        };
        let after = list(new)?;
        let lost = before
            .iter()
            .find(|old| after.iter().all(|new| new.name != old.name));
        let records = self.provider.image_records_path();
        let has_had_machines =
            stored_context(&self.provider).is_some() && !list_directory(&records)?.is_empty();
        let (reason, help) = match lost {
            Some(lost) => (
                format!(
                    "with its changed section, the provider no longer finds the machine {}",
                    lost.name
                ),
                "restore the section, add the new one under another name, and move the groups to it"
                    .to_owned(),
            ),
            // The credentials may be those of another account.
            None if after.is_empty() && has_had_machines => (
                "with its changed section or environment, the provider finds none of its machines".to_owned(),
                format!(
                    "check the credentials, and that 'environment' names the variables that the driver needs; if no machine \
                     exists, delete {}",
                    records.display()
                ),
            ),
            None => return Ok(()),
        };
        Err(ClientError::new(
            Code::ClusterFile,
            format!("provider {}", self.provider.name),
            reason,
            help,
        ))
    }

    fn create_first_machine(
        &self,
        config: &InstanceConfig,
        settings: &GroupSettings,
        image: Option<&Path>,
    ) -> Result<MachineObservation, ClientError> {
        // A machine may keep using the files of its image, so it boots from the copy that `os build` never overwrites.
        let image = open_image(image)?
            .map(|image| self.state.images().add(&image))
            .transpose()?;
        let driver = self.driver(&self.provider.required_section()?)?;
        let created = driver.create(&CreateRequest {
            name: config.name.parse().map_err(|error| self.failed(&error))?,
            epoch: FIRST_EPOCH,
            settings,
            image: image.as_ref(),
            config: Some(config),
        });
        Ok(observe(
            &driver,
            Some(&created.map_err(|error| self.failed(&error))?),
        ))
    }

    fn discard_machine(&self, name: &str) -> Result<(), ClientError> {
        let name: MachineName = name.parse().map_err(|error| self.failed(&error))?;
        let section = self.provider.required_section()?;
        if let Ok(console) = self.provider.driver(&section, self.cluster)?.console(&name) {
            send(&ControlResponse::Warning(format!(
                "console output of {name}:\n{console}"
            )));
        }
        self.driver(&section)?
            .destroy(&name)
            .map_err(|error| self.failed(&error))
    }

    async fn replace_credential(&self, token: &str) -> Result<(), ClientError> {
        let token = parse_token(token)?;
        if stored_context(&self.provider).is_some() {
            self.service().stop().await?;
            self.provider.contexts().remove(&self.provider.name)?;
        }
        log_in(&self.provider, &token, Some(self.cluster)).await.map(drop)
    }

    async fn inherit_pins(&self, pins: &InheritedPins) -> Result<(), ClientError> {
        let trust = self
            .provider
            .trust(&self.provider.required_section()?, self.cluster)?;
        trust.inherit(pins)?;
        // After a power cut, the machines start only if the stored metadata belongs to the pinned root.
        let images = self.provider.image_records().images()?;
        trust.update(self.connect()?, &images).await.map(drop)
    }

    async fn start(&self) -> Result<(), ClientError> {
        let (service, name) = (self.service(), &self.provider.name);
        match service.start().await? {
            ServiceStart::AlreadyRunning => {}
            ServiceStart::Unit(unit) => send(&ControlResponse::Info(format!(
                "started provider {name} as a service; 'journalctl -u {unit}' shows its log"
            ))),
            ServiceStart::Supervisor { why, log } => send(&ControlResponse::Warning(format!(
                "warning: provider {name} is not a service, because {why}. It restarts after a crash, but after a reboot you \
                 must run 'bulkhead cluster up' again. Its log is {}",
                log.display()
            ))),
        }
        Ok(())
    }

    fn service(&self) -> ProviderService<'_> {
        ProviderService::new(&self.state, &self.provider)
    }

    fn credential(&self) -> Result<ClientCredential, ClientError> {
        ClientCredential::from_context(self.provider.context(), &bulkhead_client::Unattended)
    }

    /// Connects to the managers as the provider.
    pub(super) fn connect(&self) -> Result<ApiConnection, ClientError> {
        ApiConnection::with_credential(Arc::new(self.credential()?))
    }

    pub(super) fn driver(&self, section: &ProviderSection) -> Result<PatientDriver, ClientError> {
        PatientDriver::open(&self.provider, section, self.cluster)
    }

    pub(super) fn failed(&self, error: &ProviderError) -> ClientError {
        provider_error(&self.provider.name, error)
    }
}

fn encode(result: Result<impl Serialize, ClientError>) -> Result<Value, ClientError> {
    serde_json::to_value(result?).or_error(Code::Internal, "response", "use paths that are valid UTF-8")
}

fn open_image(path: Option<&Path>) -> Result<Option<OsImageDirectory>, ClientError> {
    path.map(OsImageDirectory::open).transpose().map_err(image_error)
}

fn observe(driver: &PatientDriver, machine: Option<&Machine>) -> MachineObservation {
    MachineObservation {
        address: machine.and_then(|machine| machine.address),
        is_stopped: machine.is_some_and(|machine| machine.state == MachineState::Stopped),
        lag: driver.lag(),
    }
}

fn receive_files(directory: &Path, files: &[(String, u64)], input: &mut impl Read) -> io::Result<()> {
    for (index, (name, size)) in files.iter().enumerate() {
        if index >= MAX_IMAGE_FILES || check_name(name).is_err() || *size > MAX_IMAGE_FILE_BYTES {
            return Err(io::Error::other(format!(
                "an image has no file {name} of {size} bytes"
            )));
        }
        let mut file = File::create_new(directory.join(name))?;
        if io::copy(&mut input.by_ref().take(*size), &mut file)? != *size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_takes_only_complete_files_of_an_image_and_leaves_the_next_request() {
        let receive = |files: &[(&str, u64)]| {
            let scratch = tempfile::tempdir().expect("create a directory");
            let files = Vec::from_iter(files.iter().map(|&(name, size)| (name.to_owned(), size)));
            let mut input = &b"abcnext"[..];
            receive_files(scratch.path(), &files, &mut input)
                .ok()
                .map(|()| input)
        };
        assert_eq!(receive(&[("kernel", 1), ("image.json", 2)]), Some(&b"next"[..]));
        assert_eq!(receive(&[("kernel", 8)]), None);
        assert_eq!(receive(&[("kernel", 1), ("kernel", 1)]), None);
        assert_eq!(receive(&[("../kernel", 1)]), None);
    }
}
