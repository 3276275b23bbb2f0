//! The definition of a guest's domain.
//!
//! Only numbers and a [`MachineName`] come from the managers. All other text is escaped. Every file is a disk, a kernel or a
//! firmware, because libvirt gives a guest access only to those under AppArmor and SELinux.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use bulkhead_os_protocol::image::{DISK_FILE, INITRAMFS_FILE, KERNEL_FILE};
use bulkhead_os_protocol::instance::DATA_DISK_NAME;
use bulkhead_proto::Digest;
use serde::Deserialize;

use super::files::{DATA_DISK_FILE, NOCLOUD_FILE, console_path};
use super::virsh;
use crate::scope::{ADDRESS_LABEL, EPOCH_LABEL, Labels, ProviderScope, short_hash};
use crate::{LibvirtConfig, Machine, MachineName, MachineState, ProviderError};

const METADATA_NAMESPACE: &str = "urn:bulkhead:machine:1";
const BRIDGE_LABEL: &str = "bulkhead-bridge";
const DIRECTORY_LABEL: &str = "bulkhead-directory";
/// The extensions of an emulated CPU. They speed up TLS; a newer model would make the emulation slower.
const EMULATED_FEATURES: [&str; 6] = ["aes", "pclmuldq", "ssse3", "sse4.1", "sse4.2", "popcnt"];

/// The name of a machine's domain, from which the names of its other resources follow.
#[derive(Debug, Clone)]
pub(super) struct DomainName(String);

impl DomainName {
    pub(super) fn new(scope: &ProviderScope, machine: &MachineName) -> Self {
        Self(format!("{}-{machine}", scope.resource_name()))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns a name of the maximum length, so that a manager cannot find a machine name that gets another guest's account.
    pub(super) fn account(&self) -> String {
        format!("bulkhead-vm-{}", &self.uuid()[..20])
    }

    pub(super) fn tap(&self) -> String {
        format!("bhv{}", short_hash(&self.0))
    }

    pub(super) fn gate(&self) -> String {
        format!("bhg{}", short_hash(&self.0))
    }

    pub(super) fn port(&self) -> String {
        format!("bhp{}", short_hash(&self.0))
    }

    /// Returns the same UUID each time, so that libvirt replaces an earlier definition.
    pub(super) fn uuid(&self) -> String {
        Digest::of(self.0.as_bytes()).hex()[..32].to_owned()
    }
}

/// A machine that has a domain.
#[derive(Debug, Clone)]
pub(super) struct Guest {
    pub(super) name: MachineName,
    pub(super) domain: DomainName,
    pub(super) epoch: u64,
    pub(super) address: Ipv4Addr,
    pub(super) bridge: String,
    /// The directory of its disks.
    pub(super) directory: PathBuf,
}

impl Guest {
    /// Reads the metadata of a machine's domain.
    pub(super) fn read(scope: &ProviderScope, name: MachineName) -> Result<Self, ProviderError> {
        let domain = DomainName::new(scope, &name);
        let metadata = virsh::run(&["metadata", domain.as_str(), METADATA_NAMESPACE])?;
        Self::parse(scope, name, &metadata).ok_or_else(|| ProviderError::InvalidOutput {
            command: format!("virsh metadata {}", domain.as_str()),
            reason: "the domain does not have the labels of that machine; if it is a clone, rename it"
                .to_owned(),
        })
    }

    fn parse(scope: &ProviderScope, name: MachineName, metadata: &str) -> Option<Self> {
        let label = |key: &str| virsh::between(metadata, &format!(" {key}=\""), "\"");
        let epoch = label(EPOCH_LABEL)?.parse().ok()?;
        let directory = virsh::plain_path(label(DIRECTORY_LABEL)?)?;
        let expected = scope.machine_labels(&name, epoch);
        let is_ours = expected
            .iter()
            .all(|(key, value)| label(key) == Some(value.as_str()))
            && directory.ends_with(Path::new(&scope.resource_name()).join(name.as_str()));
        is_ours.then_some(Self {
            domain: DomainName::new(scope, &name),
            address: label(ADDRESS_LABEL)?.parse().ok()?,
            bridge: label(BRIDGE_LABEL)?.to_owned(),
            name,
            epoch,
            directory,
        })
    }

    /// Returns a MAC address that follows from the IP address, so that no neighbor has a stale ARP entry when that is reused.
    pub(super) fn mac_octets(&self) -> [u8; 6] {
        let [a, b, c, d] = self.address.octets();
        [0x52, 0x54, a, b, c, d]
    }

    pub(super) fn mac(&self) -> String {
        self.mac_octets().map(|octet| format!("{octet:02x}")).join(":")
    }

    pub(super) fn to_machine(&self, state: MachineState) -> Machine {
        Machine {
            name: self.name.clone(),
            epoch: self.epoch,
            state,
            address: Some(self.address.into()),
        }
    }
}

/// How QEMU runs the guest's CPUs.
#[derive(Debug, Clone, Copy)]
pub(super) enum Accelerator {
    Kvm,
    Emulation,
}

/// The virtual hardware of a machine. The serde form is that in the records of the QEMU driver.
#[derive(Debug, Deserialize)]
pub(super) struct GuestHardware {
    pub(super) memory_bytes: u64,
    pub(super) cpus: u64,
    pub(super) disk_bytes: u64,
    pub(super) boot: BootMethod,
}

/// What a machine boots.
#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BootMethod {
    /// QEMU loads the kernel and the initramfs.
    Kernel { cmdline: String },
    /// The firmware verifies and boots the image's disk, which is read-only.
    SecureBoot,
    /// The firmware boots the data disk, which starts as a copy of Debian's cloud image.
    Debian { disk: PathBuf },
}

/// Everything that determines a domain's XML.
#[derive(Debug)]
pub(super) struct DomainDefinition<'a> {
    pub(super) guest: &'a Guest,
    pub(super) labels: Labels,
    pub(super) hardware: &'a GuestHardware,
    pub(super) accelerator: Accelerator,
    pub(super) config: &'a LibvirtConfig,
}

impl DomainDefinition<'_> {
    pub(super) fn to_xml(&self) -> String {
        let Guest {
            domain,
            address,
            directory,
            ..
        } = self.guest;
        let file = |name: &str| escape_path(&directory.join(name));
        let disk = |name: &str, device: &str, options: &str| {
            let source = file(name);
            format!(
                "<disk type='file' device='disk'><driver name='qemu' type='raw' discard='unmap'/>\
                 <source file='{source}'/><target dev='{device}' bus='virtio'/>{options}</disk>"
            )
        };
        let (mut os, mut features) = (String::new(), "");
        let mut devices = disk(
            DATA_DISK_FILE,
            "vda",
            &format!("<serial>{DATA_DISK_NAME}</serial>"),
        );
        devices += &disk(NOCLOUD_FILE, "vdb", "<readonly/>");
        match &self.hardware.boot {
            BootMethod::Kernel { cmdline } => {
                let (kernel, initramfs, cmdline) = (file(KERNEL_FILE), file(INITRAMFS_FILE), escape(cmdline));
                os += &format!(
                    "<kernel>{kernel}</kernel><initrd>{initramfs}</initrd><cmdline>{cmdline}</cmdline>"
                );
            }
            BootMethod::SecureBoot => devices += &disk(DISK_FILE, "vdc", "<readonly/><boot order='1'/>"),
            // The GRUB of Debian's image needs a display adapter.
            BootMethod::Debian { .. } => devices += "<video><model type='vga'/></video>",
        }
        if let Some(firmware) = &self.config.secure_boot {
            let (code, vars) = (escape_path(&firmware.code), escape_path(&firmware.vars));
            os += &format!(
                "<loader readonly='yes' secure='yes' type='pflash'>{code}</loader><nvram template='{vars}'/>"
            );
            // Only the firmware, in system management mode, can change the enrolled keys.
            features = "<smm state='on'/>";
        }
        if self.config.tpm {
            devices += "<tpm model='tpm-crb'><backend type='emulator' version='2.0'/></tpm>";
        }
        let (kind, cpu) = match self.accelerator {
            Accelerator::Kvm => ("kvm", "<cpu mode='host-passthrough'/>".to_owned()),
            Accelerator::Emulation => {
                let required =
                    EMULATED_FEATURES.map(|name| format!("<feature policy='require' name='{name}'/>"));
                (
                    "qemu",
                    format!(
                        "<cpu check='none'><model>qemu64</model>{}</cpu>",
                        required.concat()
                    ),
                )
            }
        };
        let labels = self
            .labels
            .iter()
            .map(|(key, value)| format!("{key}=\"{}\"", escape(value)));
        format!(
            r#"<domain type='{kind}'>
  <name>{name}</name>
  <uuid>{uuid}</uuid>
  <metadata>
    <bulkhead:machine xmlns:bulkhead="{METADATA_NAMESPACE}" {labels} {ADDRESS_LABEL}="{address}" {BRIDGE_LABEL}="{bridge}" {DIRECTORY_LABEL}="{directory}"/>
  </metadata>
  <memory unit='MiB'>{memory}</memory>
  <vcpu>{cpus}</vcpu>
  {cpu}
  <os><type arch='x86_64' machine='q35'>hvm</type>{os}</os>
  <features><acpi/><apic/>{features}</features>
  <pm><suspend-to-mem enabled='no'/><suspend-to-disk enabled='no'/></pm>
  <seclabel type='static' model='dac' relabel='yes'><label>{account}:{account}</label></seclabel>
  <devices>
    {devices}
    <interface type='ethernet'>
      <target dev='{tap}' managed='no'/><mac address='{mac}'/><model type='virtio'/><rom enabled='no'/>
    </interface>
    <serial type='file'><source path='{console}' append='on'/></serial>
    <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>
    <controller type='usb' model='none'/>
    <memballoon model='none'/>
  </devices>
</domain>
"#,
            name = domain.as_str(),
            uuid = domain.uuid(),
            labels = Vec::from_iter(labels).join(" "),
            directory = escape_path(directory),
            memory = self.hardware.memory_bytes >> 20,
            cpus = self.hardware.cpus,
            account = domain.account(),
            bridge = escape(&self.guest.bridge),
            tap = domain.tap(),
            mac = self.guest.mac(),
            console = escape_path(&console_path(domain)),
        )
    }
}

fn escape(text: &str) -> String {
    let entities = [
        ('&', "&amp;"),
        ('<', "&lt;"),
        ('>', "&gt;"),
        ('\'', "&apos;"),
        ('"', "&quot;"),
    ];
    entities
        .iter()
        .fold(text.to_owned(), |text, (character, entity)| {
            text.replace(*character, entity)
        })
}

fn escape_path(path: &Path) -> String {
    escape(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::ClusterId;
    use serde_json::json;

    use super::*;
    use crate::ProviderConfig;

    fn scope(provider: &str) -> ProviderScope {
        let directory = tempfile::tempdir().expect("directory");
        ProviderScope::new(ClusterId::from_bytes([1; 16]), provider, directory.path()).expect("scope")
    }

    /// Returns the XML of the machine `w-1`, with `text` in every place that takes free text.
    fn xml(text: &str) -> String {
        let section = json!({"type": "libvirt", "secure_boot": {"code": text, "vars": text}});
        let Ok(ProviderConfig::Libvirt(config)) = ProviderConfig::parse(&section, Path::new("/")) else {
            panic!("the section is valid");
        };
        let (scope, name) = (scope("local"), "w-1".parse().expect("name"));
        let definition = DomainDefinition {
            labels: scope.machine_labels(&name, 3),
            guest: &Guest {
                domain: DomainName::new(&scope, &name),
                name,
                epoch: 3,
                address: Ipv4Addr::new(192, 0, 2, 2),
                bridge: text.to_owned(),
                directory: format!("/pool/{}/w-1", scope.resource_name()).into(),
            },
            hardware: &GuestHardware {
                memory_bytes: 1 << 30,
                cpus: 1,
                disk_bytes: 1 << 30,
                boot: BootMethod::Kernel {
                    cmdline: text.to_owned(),
                },
            },
            accelerator: Accelerator::Kvm,
            config: &config,
        };
        definition.to_xml()
    }

    #[test]
    fn text_cannot_add_markup() {
        let markup = |text| xml(text).replace(|character| !"<>'\"".contains(character), "");
        assert_eq!(markup("'\"/></cmdline><disk type='block'>"), markup("x"));
        assert!(xml("&lt;").contains("<cmdline>&amp;lt;</cmdline>"));
    }

    #[test]
    fn domain_with_the_labels_or_the_directory_of_another_machine_is_rejected() {
        let parse = |provider, name: &str, xml: &str| {
            Guest::parse(&scope(provider), name.parse().expect("name"), xml)
        };
        let xml = xml("x");
        assert_eq!(parse("local", "w-1", &xml).expect("its own").epoch, 3);
        assert!(parse("other", "w-1", &xml).is_none());
        assert!(parse("local", "w-1-clone", &xml).is_none());
        assert!(parse("local", "w-1", &xml.replace("/w-1\"", "\"")).is_none());
    }
}
