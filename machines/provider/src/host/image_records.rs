//! Records the OS image of each machine on the provider's host, and how far its creation has come.
//!
//! A stopped machine boots the image that it was created with, whatever a manager says. The provider therefore verifies the
//! recorded image before it starts a machine. A record is written before its machine is created, and removed after the machine
//! is destroyed. Its image never changes in between.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use crate::{CreateRequest, GroupSettings, Machine, MachineName, Provider, ProviderError};
use bulkhead_os_builder::OsImageDirectory;
use bulkhead_os_protocol::instance::Enrollment;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::state::{create_private, list_directory, load, save};
use crate::trust::os_image::OsImageIdentity;
use bulkhead_client::context::unwritable;
use bulkhead_client::error::{ClientError, Code};

/// A directory with one file for each machine of a provider.
#[derive(Debug, Clone)]
pub struct MachineImageRecords {
    path: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct MachineImageRecord {
    /// `None` if the machine's template had no image.
    image: Option<OsImageIdentity>,
    #[serde(default)]
    creation: CreationState,
    /// The token of a creation that has not succeeded. A machine may be booting with it nevertheless.
    join_token: Option<Zeroizing<String>>,
}

/// The state of the latest call that was to create a machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CreationState {
    /// The call runs, or its caller was killed.
    Running,
    #[default]
    Ended,
}

impl MachineImageRecords {
    pub(super) fn at(path: PathBuf) -> Self {
        Self { path }
    }

    /// Returns the image that a machine was created with, or `None` if its template had none. Fails for an unknown machine.
    pub fn image_of(&self, name: &MachineName) -> Result<Option<OsImageIdentity>, ClientError> {
        self.read(name)?.map(|record| record.image).ok_or_else(|| {
            let reason = format!("{} has no record of the machine's image", self.path.display());
            let help = "restore the provider's state directory, or start the machine yourself";
            ClientError::new(Code::OsImageDenied, format!("machine {name}"), reason, help)
        })
    }

    /// Returns the images of all machines. Skips an unreadable record, which [`Self::image_of`] reports.
    pub fn images(&self) -> Result<BTreeSet<OsImageIdentity>, ClientError> {
        let paths = list_directory(&self.path)?;
        let records = paths.iter().filter_map(|path| load(path).ok()?);
        Ok(records
            .filter_map(|record: MachineImageRecord| record.image)
            .collect())
    }

    /// Returns the state of each machine's creation, by name. An unreadable record counts as interrupted.
    pub(crate) fn creations(&self) -> Result<BTreeMap<String, CreationState>, ClientError> {
        let paths = list_directory(&self.path)?;
        let creations = paths.iter().filter_map(|path| {
            let name: MachineName = path.file_name()?.to_str()?.parse().ok()?;
            let record = self.read(&name).transpose()?;
            Some((
                name.to_string(),
                record.map_or(CreationState::Running, |record| record.creation),
            ))
        });
        Ok(creations.collect())
    }

    /// Returns the join token of the machine's latest creation, unless that has succeeded.
    pub(crate) fn unconfirmed_token(
        &self,
        name: &MachineName,
    ) -> Result<Option<Zeroizing<String>>, ClientError> {
        Ok(self.read(name)?.and_then(|record| record.join_token))
    }

    fn read(&self, name: &MachineName) -> Result<Option<MachineImageRecord>, ClientError> {
        load(&self.path.join(name.as_str()))
    }

    fn write(&self, name: &MachineName, record: &MachineImageRecord) -> Result<(), ClientError> {
        create_private(&self.path)?;
        save(&self.path, name.as_str(), record)
    }

    fn remove(&self, name: &MachineName) -> Result<(), ClientError> {
        let path = self.path.join(name.as_str());
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(unwritable(&path, error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

/// A driver that keeps the records of its machines' images.
#[derive(Debug)]
pub(super) struct ImageRecordingDriver {
    pub(super) driver: Box<dyn Provider>,
    pub(super) records: MachineImageRecords,
}

impl Provider for ImageRecordingDriver {
    fn validate(
        &self,
        settings: &GroupSettings,
        image: Option<&OsImageDirectory>,
    ) -> Result<(), ProviderError> {
        self.driver.validate(settings, image)
    }

    fn create(&self, request: &CreateRequest<'_>) -> Result<Machine, ProviderError> {
        let (name, Some(config)) = (&request.name, request.config) else {
            return self.driver.create(request);
        };
        let mut record = MachineImageRecord {
            image: request.image.map(OsImageIdentity::of),
            creation: CreationState::Running,
            join_token: match &config.enrollment {
                Enrollment::JoinToken(token) => Some(token.clone()),
                Enrollment::Bootstrap(_) => None,
            },
        };
        let recorded = self.records.read(name).map_err(record_error)?;
        // The driver would start the existing machine, whose image the caller has not verified.
        if recorded.is_some_and(|recorded| recorded.image != record.image) {
            let reason = format!("machine {name} was created with another image");
            return Err(ProviderError::UnusableImage(reason));
        }
        self.records.write(name, &record).map_err(record_error)?;
        let created = self.driver.create(request);
        record.creation = CreationState::Ended;
        record.join_token.take_if(|_| created.is_ok());
        self.records.write(name, &record).map_err(record_error)?;
        created
    }

    fn stop(&self, name: &MachineName) -> Result<(), ProviderError> {
        self.driver.stop(name)
    }

    fn destroy(&self, name: &MachineName) -> Result<(), ProviderError> {
        self.driver.destroy(name)?;
        self.records.remove(name).map_err(record_error)
    }

    fn list(&self) -> Result<Vec<Machine>, ProviderError> {
        self.driver.list()
    }

    fn console(&self, name: &MachineName) -> Result<String, ProviderError> {
        self.driver.console(name)
    }
}

pub(crate) fn record_error(error: ClientError) -> ProviderError {
    ProviderError::Io {
        action: format!("update {}", error.subject()),
        source: io::Error::other(error.reason().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use crate::MachineState;
    use bulkhead_os_protocol::image::{DESCRIPTOR_FILE, MANIFEST_FILE, ROOTFS_FILE};
    use bulkhead_os_protocol::instance::{Enrollment, InstanceConfig, MachineRole};
    use bulkhead_proto::Digest;
    use serde_json::json;

    use super::*;

    /// A driver for which every call succeeds, except a creation in epoch 0.
    #[derive(Debug)]
    struct AcceptingDriver;

    impl Provider for AcceptingDriver {
        fn validate(&self, _: &GroupSettings, _: Option<&OsImageDirectory>) -> Result<(), ProviderError> {
            Ok(())
        }

        fn create(&self, request: &CreateRequest<'_>) -> Result<Machine, ProviderError> {
            if request.epoch == 0 {
                return Err(ProviderError::NotFound(request.name.clone()));
            }
            Ok(Machine {
                name: request.name.clone(),
                epoch: request.epoch,
                state: MachineState::Running,
                address: None,
            })
        }

        fn stop(&self, _: &MachineName) -> Result<(), ProviderError> {
            Ok(())
        }

        fn destroy(&self, _: &MachineName) -> Result<(), ProviderError> {
            Ok(())
        }

        fn list(&self) -> Result<Vec<Machine>, ProviderError> {
            Ok(Vec::new())
        }

        fn console(&self, _: &MachineName) -> Result<String, ProviderError> {
            Ok(String::new())
        }
    }

    fn empty_image(directory: &std::path::Path, name: &str) -> OsImageDirectory {
        let (path, part) = (
            directory.join(name),
            json!({"digest": Digest::of(b"").to_string(), "size": 0}),
        );
        let descriptor = json!({"name": name, "manifest": part, "rootfs": part}).to_string();
        std::fs::create_dir(&path).expect("create a directory");
        for (file, content) in [
            (DESCRIPTOR_FILE, &*descriptor),
            (MANIFEST_FILE, ""),
            (ROOTFS_FILE, ""),
        ] {
            std::fs::write(path.join(file), content).expect("write");
        }
        OsImageDirectory::open(&path).expect("the image is valid")
    }

    #[test]
    fn machine_keeps_the_record_of_its_first_image_until_it_is_destroyed() {
        let scratch = tempfile::tempdir().expect("create a directory");
        let [old, new] = ["old", "new"].map(|name| empty_image(scratch.path(), name));
        let records = MachineImageRecords::at(scratch.path().join("records"));
        let driver = ImageRecordingDriver {
            driver: Box::new(AcceptingDriver),
            records: records.clone(),
        };
        let name: MachineName = "w-1".parse().expect("a valid name");
        let config = InstanceConfig {
            name: name.to_string(),
            role: MachineRole::Worker,
            enrollment: Enrollment::JoinToken("token".to_owned().into()),
            network: None,
            descriptor: None,
        };
        let create = |image, config| {
            driver.create(&CreateRequest {
                name: name.clone(),
                epoch: 1,
                settings: &GroupSettings::new(),
                image,
                config,
            })
        };
        let recorded = || records.image_of(&name).map_err(|error| error.code());

        assert_eq!(recorded(), Err(Code::OsImageDenied));
        let failing = CreateRequest {
            image: Some(&old),
            config: Some(&config),
            ..CreateRequest::start(name.clone(), 0)
        };
        driver.create(&failing).expect_err("the epoch is 0");
        assert_eq!(
            records.unconfirmed_token(&name),
            Ok(Some("token".to_owned().into()))
        );
        create(Some(&old), Some(&config)).expect("create");
        assert_eq!(records.unconfirmed_token(&name), Ok(None));
        create(Some(&old), Some(&config)).expect("repeat");
        create(Some(&new), None).expect("start");
        for other in [Some(&new), None] {
            let created = create(other, Some(&config));
            assert!(matches!(created, Err(ProviderError::UnusableImage(_))));
        }
        assert_eq!(recorded(), Ok(Some(OsImageIdentity::of(&old))));
        assert_eq!(records.images(), Ok([OsImageIdentity::of(&old)].into()));

        driver.destroy(&name).expect("destroy");
        assert_eq!(recorded(), Err(Code::OsImageDenied));
        create(Some(&new), Some(&config)).expect("create again");
        assert_eq!(recorded(), Ok(Some(OsImageIdentity::of(&new))));
    }
}
