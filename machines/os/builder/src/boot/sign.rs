//! Signs an EFI executable for Secure Boot with `osslsigncode`.

use std::fs;
use std::process::{Command, Stdio};

use crate::definition::SecureBootKey;

const SIGNING_TOOL: &str = "osslsigncode";
/// The signing time, 2020-01-01. Firmware ignores it. With a fixed time, an RSA signature is reproducible.
const SIGNING_TIME: &str = "1577836800";

/// Returns the executable with an Authenticode signature, or the reason why it cannot be signed.
pub(super) fn sign(executable: &[u8], key: &SecureBootKey) -> Result<Vec<u8>, String> {
    let file_error = |error| format!("cannot use a temporary file: {error}");
    let directory = tempfile::Builder::new()
        .permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700))
        .tempdir()
        .map_err(file_error)?;
    let [unsigned, signed, certificate] =
        ["unsigned", "signed", "certificate"].map(|name| directory.path().join(name));
    fs::write(&unsigned, executable).map_err(file_error)?;
    fs::write(&certificate, key.certificate.bytes()).map_err(file_error)?;

    let mut command = Command::new(SIGNING_TOOL);
    command.args(["sign", "-h", "sha256", "-time", SIGNING_TIME]);
    command.arg("-certs").arg(&certificate).arg("-key").arg(&key.key);
    command.arg("-in").arg(&unsigned).arg("-out").arg(&signed);
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("cannot run {SIGNING_TOOL}: {error}"))?;
    if !output.status.success() {
        let message = String::from_utf8_lossy(&[output.stderr, output.stdout].concat()).into_owned();
        let message = Vec::from_iter(message.lines().take(3)).join("; ");
        return Err(format!("{SIGNING_TOOL} failed: {message}"));
    }
    fs::read(&signed).map_err(file_error)
}
