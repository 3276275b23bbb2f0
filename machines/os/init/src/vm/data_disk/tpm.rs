//! The few commands that init sends to a TPM 2.0 ("TPM 2.0 Library", parts 2 and 3).
//!
//! The TPM derives a primary key from its owner's seed and from the key's template. The template has a policy for the current
//! values of some PCRs. A boot with other values therefore gives another key, and cannot use this one.
//! A change to the template makes all existing disks unreadable.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;

use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

/// The kernel's resource manager, which unloads all keys and sessions when the file is closed.
const DEVICE: &str = "/dev/tpmrm0";
const ACPI_TABLE: &str = "/sys/firmware/acpi/tables/TPM2";
const MAX_RESPONSE_BYTES: usize = 4096;
/// The tag, the size and the code of a command or a response.
const HEADER_BYTES: usize = 10;
const DIGEST_BYTES: usize = 32;

/// The PCR with the state of Secure Boot, its keys, and the certificate that has verified the image.
const SECURE_BOOT_PCR: u32 = 7;
/// The PCR with the digests of the drivers that the firmware has loaded from cards and disks.
const DRIVERS_PCR: u32 = 2;
/// The PCR with the digests of the EFI applications that have run, including the unified kernel image.
const APPLICATIONS_PCR: u32 = 4;
/// The PCR in which the kernel measures its initramfs.
const INITRAMFS_PCR: u32 = 9;
/// The PCR in which the EFI stub measures a command line from outside the image, which it accepts without Secure Boot.
const COMMAND_LINE_PCR: u32 = 12;
/// The NV index, in the owner's range, whose existence records that the machine has encrypted a disk.
const ENCRYPTION_INDEX: u32 = 0x01B0_1C4D;
/// `ownerWrite | ownerRead`.
const INDEX_ATTRIBUTES: u32 = (1 << 1) | (1 << 17);
/// `fixedTPM | fixedParent | sensitiveDataOrigin | adminWithPolicy | noDA | sign`. Without `userWithAuth`, every use needs the policy.
const KEY_ATTRIBUTES: u32 = (1 << 1) | (1 << 4) | (1 << 5) | (1 << 7) | (1 << 10) | (1 << 18);

const ST_NO_SESSIONS: u16 = 0x8001;
const ST_SESSIONS: u16 = 0x8002;
const SE_POLICY: u8 = 1;
const RH_OWNER: u32 = 0x4000_0001;
const RH_NULL: u32 = 0x4000_0007;
/// The session for a password, which is always empty here.
const RS_PW: u32 = 0x4000_0009;
const ALG_HMAC: u16 = 0x05;
const ALG_KEYEDHASH: u16 = 0x08;
const ALG_SHA256: u16 = 0x0B;
const ALG_NULL: u16 = 0x10;
/// `TPM_RC_HANDLE` for the first handle.
const RC_UNKNOWN_HANDLE: u32 = 0x18B;
/// `TPM_RC_BAD_AUTH` for the first session.
const RC_BAD_PASSWORD: u32 = 0x9A2;

#[derive(Debug, Clone, Copy)]
enum TpmCommand {
    NvDefineSpace = 0x12A,
    CreatePrimary = 0x131,
    Hmac = 0x155,
    FlushContext = 0x165,
    NvReadPublic = 0x169,
    StartAuthSession = 0x176,
    PcrRead = 0x17E,
    PolicyPcr = 0x17F,
    PcrExtend = 0x182,
    PolicyGetDigest = 0x189,
}

/// The property of a boot on which a key depends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BootPolicy {
    /// The Secure Boot state, whatever the image.
    SecureBoot,
    /// All code that has run after the firmware, whatever the Secure Boot state.
    Image,
}

impl BootPolicy {
    fn pcrs(self) -> &'static [u32] {
        match self {
            Self::SecureBoot => &[SECURE_BOOT_PCR],
            Self::Image => &[DRIVERS_PCR, APPLICATIONS_PCR, INITRAMFS_PCR, COMMAND_LINE_PCR],
        }
    }
}

#[derive(Debug)]
pub(super) struct Tpm(File);

impl Tpm {
    /// Returns `None` if the machine has no TPM 2.0. One that does not work is an error.
    pub(super) fn open() -> io::Result<Option<Self>> {
        match File::options().read(true).write(true).open(DEVICE) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !Path::new(ACPI_TABLE).exists() => {
                Ok(None)
            }
            file => Ok(Some(Self(file?))),
        }
    }

    /// Returns the HMAC of `salt` under the key for this TPM and the current values of the PCRs of `policy`.
    pub(super) fn derive_secret(&self, policy: BootPolicy, salt: &[u8]) -> io::Result<Zeroizing<Vec<u8>>> {
        let session = self.start_policy_session(policy)?;
        let digest = self.call(TpmCommand::PolicyGetDigest, fields().u32(session), None, fields())?;
        let template = fields().u16(ALG_KEYEDHASH).u16(ALG_SHA256).u32(KEY_ATTRIBUTES);
        let template = template
            .sized(read_digest(&digest, 0)?)
            .u16(ALG_HMAC)
            .u16(ALG_SHA256)
            .sized(b"bulkhead-data");
        let no_password_or_data = fields().sized(&[]).sized(&[]);
        // The last two fields would add to the creation data.
        let parameters = fields()
            .sized(&no_password_or_data.0)
            .sized(&template.0)
            .sized(&[])
            .u32(0);
        let created = self.call(
            TpmCommand::CreatePrimary,
            fields().u32(RH_OWNER),
            Some(RS_PW),
            parameters,
        )?;

        let key = read_u32(&created, 0)?;
        let response = self.call(
            TpmCommand::Hmac,
            fields().u32(key),
            Some(session),
            fields().sized(salt).u16(ALG_SHA256),
        )?;
        // The resource manager has room for only three keys.
        self.call(TpmCommand::FlushContext, fields(), None, fields().u32(key))?;
        // The response of a command with a session starts with the size of its parameters.
        Ok(Zeroizing::new(read_digest(&response, size_of::<u32>())?.to_vec()))
    }

    /// Changes a PCR of each policy, so that nothing can derive a secret until the next boot.
    pub(super) fn lock(self) -> io::Result<()> {
        for pcr in [SECURE_BOOT_PCR, APPLICATIONS_PCR] {
            let digests = fields()
                .u32(1)
                .u16(ALG_SHA256)
                .bytes(&Sha256::digest("bulkhead locked"));
            self.call(TpmCommand::PcrExtend, fields().u32(pcr), Some(RS_PW), digests)?;
        }
        Ok(())
    }

    /// Returns whether [`Self::require_encryption`] has been called since the TPM was cleared.
    pub(super) fn requires_encryption(&self) -> io::Result<bool> {
        match self.call(
            TpmCommand::NvReadPublic,
            fields().u32(ENCRYPTION_INDEX),
            None,
            fields(),
        ) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Records in the TPM that the machine accepts no plaintext disk.
    pub(super) fn require_encryption(&self) -> io::Result<()> {
        if self.requires_encryption()? {
            return Ok(());
        }
        // The index has no password, no policy and one unused byte.
        let index = fields()
            .u32(ENCRYPTION_INDEX)
            .u16(ALG_SHA256)
            .u32(INDEX_ATTRIBUTES)
            .sized(&[])
            .u16(1);
        let parameters = fields().sized(&[]).sized(&index.0);
        self.call(
            TpmCommand::NvDefineSpace,
            fields().u32(RH_OWNER),
            Some(RS_PW),
            parameters,
        )
        .map(drop)
    }

    /// Returns a session that satisfies the policy for the PCRs' current values, for one command.
    fn start_policy_session(&self, policy: BootPolicy) -> io::Result<u32> {
        let bitmap: u32 = policy.pcrs().iter().map(|&pcr| 1u32 << pcr).sum();
        let selection = fields()
            .u32(1)
            .u16(ALG_SHA256)
            .bytes(&[3])
            .bytes(&bitmap.to_le_bytes()[..3])
            .0;
        // A policy would ignore a PCR that does not exist. The response has a counter, and then the PCRs that do.
        let values = self.call(TpmCommand::PcrRead, fields(), None, fields().bytes(&selection))?;
        if !values
            .get(size_of::<u32>()..)
            .is_some_and(|rest| rest.starts_with(&selection))
        {
            return Err(io::Error::other(
                "the TPM has no PCRs for SHA-256; enable them in the firmware",
            ));
        }
        // The session has no salt and no key, so its nonce need not be random.
        let parameters = fields()
            .sized(&[0; DIGEST_BYTES])
            .sized(&[])
            .bytes(&[SE_POLICY])
            .u16(ALG_NULL)
            .u16(ALG_SHA256);
        let started = self.call(
            TpmCommand::StartAuthSession,
            fields().u32(RH_NULL).u32(RH_NULL),
            None,
            parameters,
        )?;
        let session = read_u32(&started, 0)?;
        self.call(
            TpmCommand::PolicyPcr,
            fields().u32(session),
            None,
            fields().sized(&[]).bytes(&selection),
        )?;
        Ok(session)
    }

    /// Runs a command, and returns the response without its header.
    fn call(
        &self,
        command: TpmCommand,
        handles: TpmFields,
        session: Option<u32>,
        parameters: TpmFields,
    ) -> io::Result<Zeroizing<Vec<u8>>> {
        let size = |bytes: usize| u32::try_from(bytes).expect("a command is short");
        let (tag, body) = match session {
            Some(session) => {
                // No nonce, no attributes and no password.
                let authorization = fields().u32(session).sized(&[]).bytes(&[0]).sized(&[]).0;
                (
                    ST_SESSIONS,
                    handles.u32(size(authorization.len())).bytes(&authorization),
                )
            }
            None => (ST_NO_SESSIONS, handles),
        };
        let body = body.bytes(&parameters.0).0;
        let request = fields()
            .u16(tag)
            .u32(size(HEADER_BYTES + body.len()))
            .u32(command as u32)
            .bytes(&body);
        (&self.0).write_all(&request.0)?;
        let mut response = Zeroizing::new(vec![0; MAX_RESPONSE_BYTES]);
        let length = (&self.0).read(&mut response)?;
        match read_u32(&response[..length], HEADER_BYTES - size_of::<u32>())? {
            0 => Ok(Zeroizing::new(response[HEADER_BYTES..length].to_vec())),
            RC_UNKNOWN_HANDLE => Err(io::ErrorKind::NotFound.into()),
            RC_BAD_PASSWORD => Err(io::Error::other("the TPM has an owner password; remove it")),
            code => Err(io::Error::other(format!(
                "the TPM rejects {command:?} with the code {code:#x}"
            ))),
        }
    }
}

/// Values in the TPM's encoding.
struct TpmFields(Vec<u8>);

fn fields() -> TpmFields {
    TpmFields(Vec::new())
}

impl TpmFields {
    fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    fn u16(self, value: u16) -> Self {
        self.bytes(&value.to_be_bytes())
    }

    fn u32(self, value: u32) -> Self {
        self.bytes(&value.to_be_bytes())
    }

    /// Appends a `TPM2B`.
    fn sized(self, bytes: &[u8]) -> Self {
        self.u16(u16::try_from(bytes.len()).expect("a field is short"))
            .bytes(bytes)
    }
}

fn read_u32(response: &[u8], position: usize) -> io::Result<u32> {
    let bytes = response.get(position..).and_then(|rest| rest.first_chunk());
    Ok(u32::from_be_bytes(*bytes.ok_or_else(malformed)?))
}

/// Reads a `TPM2B` with a SHA-256 digest.
fn read_digest(response: &[u8], position: usize) -> io::Result<&[u8]> {
    match response.get(position..) {
        Some([0, size, rest @ ..]) if usize::from(*size) == DIGEST_BYTES => {
            rest.get(..DIGEST_BYTES).ok_or_else(malformed)
        }
        _ => Err(malformed()),
    }
}

fn malformed() -> io::Error {
    io::Error::other("the TPM's response is malformed")
}
