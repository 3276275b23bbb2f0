//! How a node follows a rotation of the root, as one pure decision, and how it asks for a new certificate. Managers, workers and
//! the command line each learn in their own way which roots the cluster trusts, and then all act alike.

use bulkhead_proto::limits;
use bulkhead_proto::wire::dispatcher_client::DispatcherClient;
use bulkhead_proto::wire::{RenewRequest, RenewResponse, Role};
use tonic::transport::Channel;

use crate::comeback::ComebackError;
use crate::seam::{Entropy, random};
use crate::{Bundle, Certificate, Credentials, CredentialsError, Key};

/// What the cluster says of its roots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Told<'a> {
    /// The roots to trust, DER, oldest first; none where nobody spoke yet.
    pub roots: &'a [Vec<u8>],
    /// The root by which managers still meet each other ([`crate::Bundle::with_former`]); nobody else is told of one.
    pub former: Option<&'a [u8]>,
    /// Key id of the root that signs now.
    pub issuer: &'a [u8],
}

/// What is to be done next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// Trust the roots; the certificate stays.
    Trust,
    /// Ask for a certificate of the root that signs.
    Renew,
}

/// What who has these credentials does next, if anything.
pub fn due(current: &Credentials, told: &Told<'_>) -> Option<Due> {
    let bundle = &current.bundle;
    if told.roots.is_empty() {
        return None;
    }
    if bundle.ders() != told.roots || bundle.former() != told.former {
        return Some(Due::Trust);
    }
    // A root that is not among those to trust would leave the node with a certificate that it does not believe itself.
    let mut roots = bundle.roots().iter();
    let issuer = roots.find(|root| root.key_id().as_bytes()[..] == *told.issuer)?;
    (!issuer.is_issuer_of(&current.certificate)).then_some(Due::Renew)
}

/// A certificate for a new key, to be asked for until it comes. All attempts have the key in common: where the answer to the last
/// one was lost, and nothing happened to the node since, its certificate comes again.
#[derive(Debug)]
pub struct Renewal {
    key: Key,
    pub(crate) request: RenewRequest,
}

impl Renewal {
    /// Makes the key.
    ///
    /// # Errors
    /// [`ComebackError::Key`], [`ComebackError::Entropy`].
    pub fn new(entropy: &dyn Entropy) -> Result<Self, ComebackError> {
        let key = Key::generate()?;
        let request = RenewRequest {
            csr: key.csr()?,
            request_id: random::<16>(entropy)?.to_vec(),
            ..Default::default()
        };
        Ok(Self { key, request })
    }

    /// The same for a certificate of another role.
    #[must_use]
    pub fn of_role(mut self, role: Role) -> Self {
        self.request.set_role(role);
        self
    }

    /// Asks for the certificate, as whoever holds this channel's identity. Nothing is kept here.
    ///
    /// # Errors
    /// [`ComebackError`].
    pub async fn ask(&self, channel: Channel) -> Result<Credentials, ComebackError> {
        Ok(self.ask_whole(channel).await?.0)
    }

    /// The same with the whole answer, which says more to who becomes a manager.
    ///
    /// # Errors
    /// [`ComebackError`].
    pub async fn ask_whole(&self, channel: Channel) -> Result<(Credentials, RenewResponse), ComebackError> {
        let mut client = DispatcherClient::new(channel).max_decoding_message_size(limits::MESSAGE_BYTES);
        let answer = client.renew(self.request.clone()).await.map_err(Box::new)?;
        let answer = answer.into_inner();
        let credentials = self.accept(&answer.certificate, answer.chain.clone(), answer.roots.clone())?;
        Ok((credentials, answer))
    }

    /// The credentials of an answer.
    pub(crate) fn accept(
        &self,
        certificate: &[u8],
        chain: Vec<Vec<u8>>,
        roots: Vec<Vec<u8>>,
    ) -> Result<Credentials, ComebackError> {
        let certificate = Certificate::from_der(certificate)?;
        if certificate.key_id() != self.key.key_id() {
            return Err(CredentialsError::Key.into());
        }
        Ok(Credentials {
            key: self.key.clone(),
            certificate,
            chain,
            bundle: Bundle::from_ders(roots)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Role;

    use super::*;
    use crate::testing::{authority, credentials};
    use crate::{Authority, Bundle};

    #[test]
    fn roots_come_first_and_then_a_certificate_of_the_one_that_signs() {
        let (old, new, other) = (authority(), authority(), authority());
        let der = |root: &Authority| root.root_der().to_vec();
        let id = |root: &Authority| Bundle::from_ders(vec![der(root)]).expect("a root").key_ids()[0].clone();
        let current = |trusted: &[&Authority], issuer: &Authority| {
            let roots = trusted.iter().map(|root| der(root)).collect();
            Credentials {
                bundle: Bundle::from_ders(roots).expect("roots"),
                ..credentials(issuer, Role::Worker, 1)
            }
        };
        let both = [der(&old), der(&new)];
        for (trusts, has, roots, issuer, want) in [
            (&[&old][..], &old, &both[..], &old, Some(Due::Trust)),
            (&[&old], &old, &both, &new, Some(Due::Trust)),
            (&[&old, &new], &old, &both, &old, None),
            (&[&old, &new], &old, &both, &new, Some(Due::Renew)),
            (&[&old, &new], &new, &both, &new, None),
            (&[&old, &new], &new, &both[1..], &new, Some(Due::Trust)),
            (&[&new], &new, &both[1..], &new, None),
            // Back again, and told nothing, and an issuer that is not to be trusted.
            (&[&old, &new], &old, &both[..1], &old, Some(Due::Trust)),
            (&[&old], &old, &[], &new, None),
            (&[&old], &old, &both[..1], &other, None),
        ] {
            let issuer = id(issuer);
            let told = Told {
                roots,
                former: None,
                issuer: &issuer,
            };
            assert_eq!(due(&current(trusts, has), &told), want, "{roots:?}");
        }
        let manager = current(&[&new], &new);
        let (issuer, former) = (id(&new), der(&old));
        let told = Told {
            roots: &both[1..],
            former: Some(&former),
            issuer: &issuer,
        };
        assert_eq!(due(&manager, &told), Some(Due::Trust));
        let bundle = manager.bundle.clone().with_former(Some(&former)).expect("a root");
        assert_eq!(due(&Credentials { bundle, ..manager }, &told), None);
    }
}
