//! Registries outside of the cluster: how they are reached and logged in to. [`exchange`] pulls and pushes images.
//!
//! A manager speaks with them, so no credential ever reaches a worker; workers get blobs from the managers, by digest. What a registry sends
//! is believed where its digest says so and nowhere else, within the limits of the cluster's own store.

mod exchange;
mod http;
mod reference;

use std::sync::Mutex;
use std::time::Duration;

use ::http::header::{LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use ::http::{HeaderValue, StatusCode};
use bulkhead_identity::DialError;
use bulkhead_identity::outside::{Anchor, AnchorError};
use bulkhead_proto::Digest;
use bulkhead_proto::text::printable;
use data_encoding::BASE64;
use serde::Deserialize;
use tokio::time::sleep;
use zeroize::Zeroizing;

use self::http::{Answer, Asked, Place};
use super::{BlobError, ImageError, lock};

pub(crate) use exchange::{Exchange, Seen};
pub(crate) use reference::{Reference, address};

/// Redirects in a row. Storage services take one or two.
const REDIRECTS: usize = 5;
/// Tries in a row that bring nothing new.
const TRIES: u32 = 5;
/// The first pause between tries; each is twice as long as the one before.
const PAUSE: Duration = Duration::from_millis(250);
/// A registry that asks for more patience than this is told to the operator instead.
const PATIENCE: Duration = Duration::from_secs(60);
/// Bytes a second that a blob brings at least, after its first minute.
const SLOWEST: u64 = 64 << 10;
/// Bytes of a token's document, and of a refusal.
const DOCUMENT_BYTES: usize = 64 << 10;
const SAID_CHARS: usize = 200;

/// Why a registry gave nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoteError {
    /// No connection.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// It ended in the middle.
    #[error("the connection broke")]
    Http(#[from] hyper::Error),
    /// It sent nothing for too long.
    #[error("it stopped answering")]
    Silent,
    /// The content ended before its size.
    #[error("it ended too early")]
    Cut,
    /// A blob takes far too long.
    #[error("it sends less than 64 KiB a second")]
    Slow,
    /// Nothing of this name, or not for this user.
    #[error("it has no such image, or the image is private")]
    NotFound,
    /// It wants another user, or a user at all.
    #[error("it requires a login with valid credentials")]
    Login,
    /// It gave as much as it gives for now.
    #[error("it takes no more requests for {} s", .0.as_secs())]
    Limited(Duration),
    /// Another refusal.
    #[error("it answers {status}: {said}")]
    Refused {
        /// HTTP's number.
        status: u16,
        /// In its words, cut.
        said: String,
    },
    /// It sends to where no image should come from.
    #[error("it redirects to {0}, which is not safe")]
    Redirect(String),
    /// More than is read.
    #[error("it sends a document of more than {0} bytes")]
    Long(usize),
    /// Not what the specification says.
    #[error("it sends {0}")]
    Format(&'static str),
    /// The image is not one that this cluster takes, or this manager cannot store or read it.
    #[error(transparent)]
    Image(#[from] ImageError),
}

impl From<BlobError> for RemoteError {
    fn from(error: BlobError) -> Self {
        Self::Image(error.into())
    }
}

impl RemoteError {
    /// Pauses before the next try for a blob. Returns the error itself if it will not pass, or after too many tries.
    async fn wait_out(self, tries: u32, digest: Digest) -> Result<(), Self> {
        // Spread by the digest, so that the layers of an image do not come back all at once.
        let spread = 128 + u32::from(digest.as_bytes()[0]);
        let pause = match self {
            _ if tries >= TRIES => return Err(self),
            Self::Limited(wait) if wait <= PATIENCE => wait,
            Self::Dial(_)
            | Self::Http(_)
            | Self::Silent
            | Self::Cut
            | Self::Refused { status: 500.., .. } => PAUSE * (1 << tries) * spread / 256,
            _ => return Err(self),
        };
        sleep(pause).await;
        Ok(())
    }
}

/// Who logs in at a registry.
pub(crate) struct Login {
    /// The name.
    pub(crate) username: String,
    /// The password, or a token in its place.
    pub(crate) password: Zeroizing<Vec<u8>>,
}

/// A registry, and how it is reached.
pub(crate) struct Remote {
    place: Place,
    anchor: Anchor,
    /// For other places that it sends to.
    beyond: Anchor,
    login: Option<Login>,
    /// What was accepted last.
    authorization: Mutex<Option<HeaderValue>>,
}

impl Remote {
    /// The registry of this name. `ca`: DER, the one authority under which it proves itself; empty for those of the web.
    ///
    /// # Errors
    /// Where that is no certificate.
    pub(crate) fn new(
        registry: &str,
        ca: &[u8],
        plain_http: bool,
        login: Option<Login>,
    ) -> Result<Self, AnchorError> {
        let (anchor, beyond) = match ca.is_empty() {
            true => (Anchor::public(), Anchor::public()),
            false => (Anchor::from_der(ca)?, Anchor::public_and(ca)?),
        };
        Ok(Self {
            place: Place {
                address: address(registry, plain_http),
                path: "/".into(),
                tls: !plain_http,
            },
            anchor,
            beyond,
            login,
            authorization: Mutex::default(),
        })
    }

    /// Whether it answers, and takes the login ("Determining Support").
    ///
    /// # Errors
    /// Why not.
    pub(crate) async fn check(&self) -> Result<(), RemoteError> {
        self.ask(self.at("/v2/".into()), "", &Asked::default())
            .await
            .map(drop)
    }

    fn at(&self, path: String) -> Place {
        Place {
            path,
            ..self.place.clone()
        }
    }

    /// Asks, logs in where that is wanted, and follows to where the content is.
    async fn ask(&self, mut place: Place, scope: &str, asked: &Asked<'_>) -> Result<Answer, RemoteError> {
        let (mut challenged, mut redirects) = (false, 0);
        loop {
            let own = self.is_own(&place);
            let authorization = lock(&self.authorization).clone().filter(|_| own);
            let mut answer = http::ask(&place, self.anchor(&place), asked, authorization).await?;
            match answer.response.status() {
                status if status.is_success() => return Ok(answer),
                StatusCode::UNAUTHORIZED if own && !challenged => {
                    challenged = true;
                    let challenge = answer.header(WWW_AUTHENTICATE).unwrap_or_default().to_owned();
                    drop(answer);
                    let accepted = self.authorize(&challenge, scope).await?;
                    *lock(&self.authorization) = Some(accepted);
                }
                status if status.is_redirection() => {
                    place = self.sent_to(&place, &answer, "a redirect without an address")?;
                    redirects += 1;
                    if redirects > REDIRECTS {
                        return Err(RemoteError::Redirect(place.address));
                    }
                }
                _ => return Err(refusal(&mut answer).await),
            }
        }
    }

    /// Where it sends to. Plain HTTP is for the registry that an operator named so, and for nobody else.
    fn sent_to(&self, from: &Place, answer: &Answer, missing: &'static str) -> Result<Place, RemoteError> {
        let place = from.parse(answer.header(LOCATION).ok_or(RemoteError::Format(missing))?)?;
        match place.tls || self.is_own(&place) {
            true => Ok(place),
            false => Err(RemoteError::Redirect(place.address)),
        }
    }

    /// Under what a place proves itself.
    fn anchor(&self, place: &Place) -> &Anchor {
        match self.is_own(place) {
            true => &self.anchor,
            false => &self.beyond,
        }
    }

    fn is_own(&self, place: &Place) -> bool {
        (&place.address, place.tls) == (&self.place.address, self.place.tls)
    }

    /// What the registry accepts after this challenge: the login itself (RFC 7617), or a token for reading one repository.
    async fn authorize(&self, challenge: &str, scope: &str) -> Result<HeaderValue, RemoteError> {
        let (scheme, parameters) = challenge.split_once(' ').unwrap_or((challenge, ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return self.basic().ok_or(RemoteError::Login);
        }
        let realm = parameter(parameters, "realm").filter(|_| scheme.eq_ignore_ascii_case("bearer"));
        let realm = realm.ok_or(RemoteError::Format("an unknown authentication scheme"))?;
        let mut place = self.place.parse(&realm)?;
        if !place.tls && self.place.tls {
            return Err(RemoteError::Redirect(place.address));
        }
        let service = parameter(parameters, "service").unwrap_or_default();
        for (name, value) in [("service", service.as_str()), ("scope", scope)] {
            if !value.is_empty() {
                place.add(name, value);
            }
        }
        let asked = Asked {
            accept: "application/json",
            ..Asked::default()
        };
        let mut answer = http::ask(&place, self.anchor(&place), &asked, self.basic()).await?;
        match answer.response.status() {
            StatusCode::OK => bearer(&answer.all(DOCUMENT_BYTES).await?),
            _ => Err(refusal(&mut answer).await),
        }
    }

    fn basic(&self) -> Option<HeaderValue> {
        let login = self.login.as_ref()?;
        let pair = Zeroizing::new([login.username.as_bytes(), b":", &login.password].concat());
        let text = Zeroizing::new(format!("Basic {}", BASE64.encode(&pair)));
        secret(&text)
    }
}

/// A header that is not printed.
fn secret(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn bearer(document: &[u8]) -> Result<HeaderValue, RemoteError> {
    #[derive(Deserialize)]
    struct Token {
        token: Option<String>,
        access_token: Option<String>,
    }
    let found = serde_json::from_slice::<Token>(document).ok();
    let token = found
        .and_then(|it| it.token.or(it.access_token))
        .map(Zeroizing::new);
    let header = token.and_then(|token| secret(&Zeroizing::new(format!("Bearer {}", *token))));
    header.ok_or(RemoteError::Format("no token where one was expected"))
}

/// The value of `name="value"` in a challenge (RFC 9110, 11.2).
fn parameter(parameters: &str, name: &str) -> Option<String> {
    let mut rest = parameters;
    while let Some((key, after)) = rest.split_once('=') {
        let (value, next) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_once(',').unwrap_or((after, "")),
        };
        if key.trim_matches([' ', ',']).eq_ignore_ascii_case(name) {
            return Some(value.to_owned());
        }
        rest = next;
    }
    None
}

async fn refusal(answer: &mut Answer) -> RemoteError {
    let status = answer.response.status();
    match status {
        StatusCode::NOT_FOUND => return RemoteError::NotFound,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => return RemoteError::Login,
        StatusCode::TOO_MANY_REQUESTS => {
            let after = answer.header(RETRY_AFTER).and_then(|it| it.parse().ok());
            return RemoteError::Limited(Duration::from_secs(after.unwrap_or(3_600)));
        }
        _ => {}
    }
    let document = answer.all(DOCUMENT_BYTES).await.unwrap_or_default();
    let document: serde_json::Value = serde_json::from_slice(&document).unwrap_or_default();
    let said = document["errors"][0]["message"]
        .as_str()
        .filter(|it| !it.is_empty());
    let said = printable(said.unwrap_or("it does not say why"));
    RemoteError::Refused {
        status: status.as_u16(),
        said: said.chars().take(SAID_CHARS).collect(),
    }
}

#[cfg(test)]
mod tests;
