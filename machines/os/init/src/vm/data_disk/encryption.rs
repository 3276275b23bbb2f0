//! Encrypts the data with dm-crypt and a key that the TPM derives (decision 110).
//!
//! The header is [`ENCRYPTED_MAGIC`], a random salt, a value that tells whether a secret is the right one, and the spare. It has
//! no parameters, so whoever changes it can only make the device unusable.
//!
//! The secret depends on the Secure Boot state of the first boot. The *spare* is that secret, encrypted for the image that has
//! last booted in that state. That image therefore still unlocks the device after an update of `dbx`, which cannot be undone.
//! Init never adopts the new state, because it may include an attacker's certificate.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;

use sha2::{Digest as _, Sha256, Sha512};
use zeroize::Zeroizing;

use super::tpm::{BootPolicy, Tpm};
use super::{DataDiskError, mapper};
use crate::error::{ErrorContext, InitError};
use crate::vm::disks::{self, ENCRYPTED_MAGIC};

/// The space before the ciphertext.
pub(super) const HEADER_BYTES: u64 = 4096;
const SALT_BYTES: usize = 32;
const CHECK_BYTES: usize = 32;
const SPARE_BYTES: usize = 32;

/// The header after the magic number.
type HeaderFields = [u8; SALT_BYTES + CHECK_BYTES + SPARE_BYTES];
type DiskSecret = Zeroizing<Vec<u8>>;

/// Gives a device a new key.
pub(super) fn write_header(file: &File, tpm: &Tpm) -> io::Result<()> {
    let mut salt = [0; SALT_BYTES];
    File::open("/dev/random")?.read_exact(&mut salt)?;
    let check = derive_check(&tpm.derive_secret(BootPolicy::SecureBoot, &salt)?);
    tpm.require_encryption()?;
    file.write_all_at(&[ENCRYPTED_MAGIC, &salt[..], &check[..]].concat(), 0)?;
    file.sync_all()
}

/// Returns the device with the plaintext of `device`, and the policy that has unlocked it.
pub(super) fn unlock(device: &str, tpm: &Tpm) -> Result<(String, BootPolicy), InitError> {
    let action = format!("unlock {device}");
    let file = File::options()
        .read(true)
        .write(true)
        .open(device)
        .context(&action)?;
    let position = ENCRYPTED_MAGIC.len() as u64;
    let mut stored: HeaderFields = [0; size_of::<HeaderFields>()];
    file.read_exact_at(&mut stored, position).context(&action)?;
    let mut fields = stored;
    let found = find_secret(&mut fields, |policy, input| tpm.derive_secret(policy, input));
    let Some((secret, policy)) = found.context(&action)? else {
        return Err(DataDiskError::WrongKey(device.to_owned()).into());
    };
    // Only the spare changes, so the next boot repairs an interrupted write.
    if fields != stored {
        file.write_all_at(&fields, position).context(&action)?;
        file.sync_all().context(&action)?;
    }
    let end = disks::usable_bytes(&file).context(&action)?;
    let plaintext = mapper::create_crypt_device(device, HEADER_BYTES..end, &derive_key(&secret));
    Ok((plaintext.context(action)?, policy))
}

/// Returns the secret if this boot satisfies a policy. In the original Secure Boot state, also gives the spare to this image.
fn find_secret(
    fields: &mut HeaderFields,
    derive: impl Fn(BootPolicy, &[u8]) -> io::Result<DiskSecret>,
) -> io::Result<Option<(DiskSecret, BootPolicy)>> {
    let (salt_and_check, spare) = fields.split_at_mut(SALT_BYTES + CHECK_BYTES);
    // The check makes this a one-time pad. Without it, a header with this salt and a known secret would reveal the pad.
    let pad = derive(BootPolicy::Image, salt_and_check)?;
    let (salt, check) = salt_and_check.split_at(SALT_BYTES);
    let secret = derive(BootPolicy::SecureBoot, salt)?;
    if derive_check(&secret) == check {
        spare.copy_from_slice(&xor(&secret, &pad));
        return Ok(Some((secret, BootPolicy::SecureBoot)));
    }
    let secret = xor(spare, &pad);
    Ok((derive_check(&secret) == check).then_some((secret, BootPolicy::Image)))
}

fn xor(left: &[u8], right: &[u8]) -> DiskSecret {
    Zeroizing::new(left.iter().zip(right).map(|(left, right)| left ^ right).collect())
}

fn derive_key(secret: &[u8]) -> Zeroizing<[u8; 64]> {
    Zeroizing::new(
        Sha512::new_with_prefix("bulkhead data key")
            .chain_update(secret)
            .finalize()
            .into(),
    )
}

fn derive_check(secret: &[u8]) -> [u8; CHECK_BYTES] {
    Sha256::new_with_prefix("bulkhead data check")
        .chain_update(secret)
        .finalize()
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: [u8; SALT_BYTES] = [7; SALT_BYTES];

    fn derive(pcrs: &str, input: &[u8]) -> DiskSecret {
        Zeroizing::new(
            Sha256::new_with_prefix(pcrs)
                .chain_update(input)
                .finalize()
                .to_vec(),
        )
    }

    fn header(state: &str) -> HeaderFields {
        let fields = [SALT, derive_check(&derive(state, &SALT)), [0; SPARE_BYTES]];
        fields.concat().try_into().expect("three fields")
    }

    fn boot(fields: &mut HeaderFields, state: &str, image: &str) -> Option<(DiskSecret, BootPolicy)> {
        let found = find_secret(fields, |policy, input| match policy {
            BootPolicy::SecureBoot => Ok(derive(state, input)),
            BootPolicy::Image => Ok(derive(image, input)),
        });
        found.expect("the TPM works")
    }

    #[test]
    fn only_the_latest_image_unlocks_after_a_change_of_the_secure_boot_state() {
        let mut fields = header("original");
        for (state, image, policy) in [
            ("original", "first", Some(BootPolicy::SecureBoot)),
            ("original", "second", Some(BootPolicy::SecureBoot)),
            ("new dbx", "second", Some(BootPolicy::Image)),
            ("new dbx", "first", None),
            ("attacker's db", "second", Some(BootPolicy::Image)),
            ("attacker's db", "attacker's image", None),
            ("newer dbx", "second", Some(BootPolicy::Image)),
        ] {
            let expected = policy.map(|policy| (derive("original", &SALT), policy));
            assert_eq!(boot(&mut fields, state, image), expected, "{state}, {image}");
        }
    }

    #[test]
    fn header_with_the_same_salt_and_a_known_secret_does_not_reveal_the_pad() {
        let [own, forged] = ["original", "disabled"].map(|state| {
            let mut fields = header(state);
            let (secret, _) = boot(&mut fields, state, "image").expect("unlocked");
            xor(&secret, &fields[SALT_BYTES + CHECK_BYTES..])
        });
        assert_ne!(own, forged);
    }
}
