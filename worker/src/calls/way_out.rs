//! Connects to hosts outside through the HTTP proxy that `HTTPS_PROXY` and `NO_PROXY` describe (CONNECT, RFC 9110, section 9.3.6).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bulkhead_proto::egress::Host;
use bulkhead_proto::policy;
use http::{HeaderValue, Uri};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Bytes of what the proxy answers before the connection is the program's.
const ANSWER: usize = 8 << 10;
const PORT: u16 = 80;
/// A proxy that says nothing for so long leads nowhere.
const CONNECT: Duration = Duration::from_secs(30);

/// How places outside are reached.
#[derive(Debug, Default)]
pub struct WayOut {
    proxy: Option<Result<Proxy, Malformed>>,
    direct: Vec<Host>,
}

#[derive(Debug)]
struct Proxy {
    /// `host:port`
    address: String,
    /// Marked as sensitive, so that it is not printed.
    authorization: Option<HeaderValue>,
}

/// The variable is no address of a proxy. Nothing is called outside then: it was meant to go another way.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("the variable HTTPS_PROXY is not like http://proxy.example.com:3128")]
struct Malformed;

impl WayOut {
    /// By what the variables say.
    pub fn new(https_proxy: Option<&str>, no_proxy: Option<&str>) -> Self {
        let proxy = https_proxy.map(str::trim).filter(|it| !it.is_empty());
        let entries = no_proxy.unwrap_or_default().split(',');
        let direct = entries.flat_map(|it| direct(it.trim()));
        Self {
            proxy: proxy.map(Proxy::parse),
            direct: direct.collect(),
        }
    }

    /// The proxy for this name or address, if it is not to be reached directly.
    fn proxy(&self, host: &str) -> io::Result<Option<&Proxy>> {
        let is_meant = |it: &Host| match host.parse::<Ipv4Addr>() {
            Ok(address) => it.has_address(address),
            Err(_) => it.has_name(host),
        };
        match &self.proxy {
            None => Ok(None),
            Some(_) if self.direct.iter().any(is_meant) => Ok(None),
            Some(Ok(proxy)) => Ok(Some(proxy)),
            Some(Err(malformed)) => Err(io::Error::new(io::ErrorKind::InvalidInput, *malformed)),
        }
    }

    /// A connection through the proxy; nothing where there is none for this place.
    pub(super) async fn connect(&self, host: &str, port: u16) -> io::Result<Option<TcpStream>> {
        match self.proxy(host)? {
            Some(proxy) => timeout(CONNECT, proxy.connect(host, port)).await?.map(Some),
            None => Ok(None),
        }
    }
}

/// What an entry of `NO_PROXY` means. A name there stands for those below it, too.
fn direct(entry: &str) -> Vec<Host> {
    let name = entry.trim_start_matches("*.").trim_start_matches('.');
    match name.parse() {
        Ok(Host::Name(name)) => vec![Host::Below(format!(".{name}")), Host::Name(name)],
        Ok(other) => vec![other],
        Err(_) => Vec::new(), // like localhost, where nobody is called
    }
}

impl Proxy {
    fn parse(text: &str) -> Result<Self, Malformed> {
        let text = match text.contains("://") {
            true => text.to_owned(),
            false => format!("http://{text}"),
        };
        let uri: Uri = text.parse().map_err(|_| Malformed)?;
        let is_http = uri.scheme_str() == Some("http");
        let authority = uri.authority().filter(|_| is_http).ok_or(Malformed)?;
        let mut authorization = None;
        if let Some((user, _)) = authority.as_str().rsplit_once('@') {
            let user = STANDARD.encode(policy::unescape(user).ok_or(Malformed)?);
            let value = HeaderValue::try_from(user).map_err(|_| Malformed)?;
            authorization.insert(value).set_sensitive(true);
        }
        let address = format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(PORT));
        Ok(Self {
            address,
            authorization,
        })
    }

    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let addresses = bulkhead_identity::resolve(&self.address).await;
        let mut stream = TcpStream::connect(&addresses.map_err(io::Error::other)?[..]).await?;
        let authorization = self.authorization.as_ref().and_then(|it| it.to_str().ok());
        let authorization = authorization.map(|it| format!("Proxy-Authorization: Basic {it}\r\n"));
        let request = format!(
            "CONNECT {host}:{port} HTTP/1.1\r\nHost: {host}:{port}\r\n{}\r\n",
            authorization.unwrap_or_default()
        );
        stream.write_all(request.as_bytes()).await?;
        let answer = head(&mut stream).await?;
        if answer.starts_with("HTTP/1.") && answer.get(9..10) == Some("2") {
            return Ok(stream);
        }
        let why = format!("the proxy said '{}'", answer.lines().next().unwrap_or_default());
        Err(io::Error::new(io::ErrorKind::ConnectionRefused, why))
    }
}

/// Reads an answer to the end of its headers, and nothing of what follows: that is the program's.
async fn head(stream: &mut TcpStream) -> io::Result<String> {
    let mut read = Vec::new();
    while !read.ends_with(b"\r\n\r\n") {
        if read.len() >= ANSWER {
            return Err(io::ErrorKind::InvalidData.into());
        }
        read.push(stream.read_u8().await?);
    }
    Ok(String::from_utf8_lossy(&read).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[test]
    fn the_variables_say_who_is_called_how() {
        let way = WayOut::new(
            Some("http://me:secret@proxy:3128/"),
            Some("localhost,.corp.org, 10.0.0.0/8"),
        );
        for (host, through) in [
            ("api.example.com", true),
            ("corp.org", false),
            ("a.corp.org", false),
            ("10.1.2.3", false),
            ("11.1.2.3", true),
        ] {
            assert_eq!(way.proxy(host).expect("a proxy").is_some(), through, "{host}");
        }
        assert!(!format!("{way:?}").contains("secret"), "{way:?}");
        assert!(WayOut::new(None, None).proxy("a.org").expect("none").is_none());
        assert!(
            WayOut::new(Some(" "), None)
                .proxy("a.org")
                .expect("none")
                .is_none()
        );
        for bad in ["https://proxy", "socks5://proxy:1080", "http://"] {
            assert!(WayOut::new(Some(bad), None).proxy("a.org").is_err(), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_server_may_speak_first_through_a_proxy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let proxy = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a call");
            let asked = head(&mut stream).await.expect("a request");
            let answer = "HTTP/1.1 200 Connection established\r\nVia: proxy\r\n\r\n220 welcome";
            stream.write_all(answer.as_bytes()).await.expect("it is read");
            asked
        });
        let way = WayOut::new(Some(&format!("me:sec%72et@{address}")), None);
        let stream = way.connect("mail.example.com", 25).await.expect("a connection");
        let mut heard = String::new();
        stream
            .expect("through the proxy")
            .read_to_string(&mut heard)
            .await
            .expect("text");
        assert_eq!(heard, "220 welcome");
        let asked = proxy.await.expect("no panic");
        assert!(
            asked.starts_with("CONNECT mail.example.com:25 HTTP/1.1\r\nHost: mail.example.com:25\r\n"),
            "{asked}"
        );
        assert!(
            asked.contains("Proxy-Authorization: Basic bWU6c2VjcmV0\r\n"),
            "{asked}"
        );
    }
}
