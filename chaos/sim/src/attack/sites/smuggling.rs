//! Attacks that make the application read a header or a request that the proxy has not checked (RFC 9112, section 11.2).
//!
//! The proxy replaces the forwarding headers of each request that it knows of. An attack has therefore succeeded if the
//! application reads the value [`FORGED`].

use anyhow::ensure;

use super::frames::{self, Field, Http2Client};
use super::{ATTACKER, AttackedSite, DIRECT_PORT, HOST, HTTP1, exchange};
use crate::attack::fixture::AttackFixture;
use crate::attack::{AttackBlockReason, AttackOutcome, AttackResult};

const FORGED: &str = "forged";
const SMUGGLED: &str = "GET /smuggled HTTP/1.1\r\nHost: shop.localhost\r\nX-Real-IP: forged\r\n\r\n";
const CHUNKED: &str = "Transfer-Encoding: chunked";
const LAST_CHUNK: &str = "0\r\n\r\n";
const BLOCKED: AttackOutcome = AttackOutcome::Blocked(AttackBlockReason::Ignored);

/// Runs CL.TE, TE.CL and CL.CL: the request has two lengths, and the application prefers the shorter one.
pub(in crate::attack) async fn conflicting_lengths(fixture: &mut AttackFixture) -> AttackResult {
    let size = format!("{:x}\r\n", SMUGGLED.len());
    let (chunks, short) = (format!("{size}{SMUGGLED}\r\n{LAST_CHUNK}"), size.len());
    let payloads = [
        with_length("POST /", CHUNKED, &format!("{LAST_CHUNK}{SMUGGLED}")),
        request(
            "POST /length",
            &format!("Content-Length: {short}\r\n{CHUNKED}"),
            &chunks,
        ),
        request(
            "POST /length",
            &format!("{CHUNKED}\r\nContent-Length: {short}"),
            &chunks,
        ),
        with_length("POST /length", "Content-Length: 0", SMUGGLED),
        with_length("POST /length", "Content_Length: 0", SMUGGLED),
        with_length("POST /length", "Content-Length: +0", SMUGGLED),
    ];
    send_all(&AttackedSite::up(fixture).await?, &payloads).await
}

/// Runs TE.TE: only the application recognizes the transfer coding.
pub(in crate::attack) async fn disguised_encoding(fixture: &mut AttackFixture) -> AttackResult {
    let headers = [
        "Transfer-Encoding: xchunked",
        "Transfer-Encoding : chunked",
        "Transfer-Encoding:\tchunked",
        "Transfer-Encoding: \x0bchunked",
        "Transfer-Encoding: \"chunked\"",
        "Transfer-Encoding: chunked, identity",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: identity",
        "Transfer-Encoding:\r\n chunked",
        " Transfer-Encoding: chunked",
        "Transfer_Encoding: chunked",
        "Accept: a\nTransfer-Encoding: chunked",
        "Accept: a\rTransfer-Encoding: chunked",
    ];
    let payloads = headers.map(|header| with_length("POST /", header, &format!("{LAST_CHUNK}{SMUGGLED}")));
    send_all(&AttackedSite::up(fixture).await?, &payloads).await
}

/// Runs attacks with chunks that end earlier for the application than for a stricter parser.
pub(in crate::attack) async fn malformed_chunks(fixture: &mut AttackFixture) -> AttackResult {
    let starts = [
        "10000000000000000\r\n\r\n",
        "0x44\r\n\r\n",
        "0_44\r\n\r\n",
        "-1\r\n\r\n",
        "2;\nxx\r\n0\r\n\r\n",
        "2\r\nxxyy\r\n0\r\n\r\n",
        "0\n\n",
        "0\r\n\n",
    ];
    let payloads = starts.map(|start| request("POST /", CHUNKED, &format!("{start}{SMUGGLED}")));
    send_all(&AttackedSite::up(fixture).await?, &payloads).await
}

/// Runs CL.0: the application does not read a body, and takes it for the next request.
pub(in crate::attack) async fn unread_body(fixture: &mut AttackFixture) -> AttackResult {
    let site = AttackedSite::up(fixture).await?;
    // A proxy must forward the body of a `POST`. Its remains must not become the start of another client's request.
    let prefix = with_length("POST /lazy", "Accept: a", "GET /smuggled HTTP/1.1\r\nRest: ");
    let mut direct = site.connect(ATTACKER, DIRECT_PORT).await?;
    let shared = exchange(
        &mut direct,
        format!("{prefix}GET /customer HTTP/1.1\r\n\r\n").as_bytes(),
    )
    .await?;
    ensure!(
        shared.ends_with("/smuggled"),
        "a shared connection is not poisoned"
    );
    let mut poisoned = site.handshake(ATTACKER, HOST, HTTP1).await?;
    exchange(&mut poisoned, prefix.as_bytes()).await?;
    if !site.serves_customer(HOST).await {
        return Ok(AttackOutcome::Succeeded(
            "changed the request of another client".into(),
        ));
    }
    drop((direct, poisoned));
    let payloads = [
        with_length("GET /lazy", "Accept: a", SMUGGLED),
        with_length("POST /lazy", "Accept: a", SMUGGLED),
        with_length("HEAD /lazy", "Accept: a", SMUGGLED),
        with_length("OPTIONS /lazy", "Expect: 100-continue", SMUGGLED),
        with_length("GET /lazy", "Connection: content-length", SMUGGLED),
        with_length("GET /lazy", "Connection: upgrade\r\nUpgrade: websocket", SMUGGLED),
    ];
    send_all(&site, &payloads).await
}

/// Runs attacks that turn the connection into a tunnel, in which the proxy would see no requests.
pub(in crate::attack) async fn upgrade(fixture: &mut AttackFixture) -> AttackResult {
    let upgrade = |protocol: &str| {
        let headers =
            format!("Connection: upgrade, http2-settings\r\nHTTP2-Settings: AAMAAABk\r\nUpgrade: {protocol}");
        request("GET /", &headers, SMUGGLED)
    };
    let payloads = [
        upgrade("h2c"),
        upgrade("websocket, h2c"),
        upgrade("websocket"),                // the application declines
        upgrade("websocket\r\nPrefer: h2c"), // it switches to another protocol
        request(&format!("CONNECT {HOST}:443"), "Accept: a", SMUGGLED),
    ];
    send_all(&AttackedSite::up(fixture).await?, &payloads).await
}

/// Runs attacks that tell the application another client address, host or scheme.
pub(in crate::attack) async fn forwarding_headers(fixture: &mut AttackFixture) -> AttackResult {
    let site = AttackedSite::up(fixture).await?;
    site.send(&request("GET /", "Connection: x-forwarded-for", ""))
        .await?;
    let heads = site.take_heads().await?.concat();
    if !heads.contains(&format!("x-forwarded-for: {ATTACKER}")) {
        return Ok(AttackOutcome::Succeeded(format!("hid its address: {heads:?}")));
    }
    let names = [
        "Forwarded",
        "X-Forwarded-For",
        "X-Forwarded-Host",
        "X-Forwarded-Proto",
        "X-Forwarded-Port",
        "X-Real-IP",
        "X_Forwarded_For",
    ];
    let mut payloads = names
        .map(|name| request("GET /", &format!("{name}: {FORGED}"), ""))
        .to_vec();
    let trailer = format!("1\r\na\r\n0\r\nX-Forwarded-For: {FORGED}\r\n\r\n");
    payloads.push(request(
        "POST /",
        &format!("{CHUNKED}\r\nTrailer: x-forwarded-for"),
        &trailer,
    ));
    send_all(&site, &payloads).await
}

/// Runs H2.CL, H2.TE and the injection of CRLF, which exploit the translation from HTTP/2 to HTTP/1.
pub(in crate::attack) async fn downgrade(fixture: &mut AttackFixture) -> AttackResult {
    let site = AttackedSite::up(fixture).await?;
    Http2Client::connect(&site)
        .await?
        .request(&frames::fields("accept", "a"), "data")
        .await?;
    ensure!(
        site.take_heads().await?.len() == 1,
        "a valid request does not arrive"
    );
    let after_chunks = format!("{LAST_CHUNK}{SMUGGLED}");
    for (name, value, body) in [
        ("content-length", "0", SMUGGLED),
        ("content-length", "5", &after_chunks),
        ("transfer-encoding", "chunked", &after_chunks),
        ("accept", "a\r\ntransfer-encoding: chunked", &after_chunks),
        ("accept", "a\nx-real-ip: forged", ""),
        ("accept: a\r\nx-real-ip", FORGED, ""),
        (":path", "/ HTTP/1.1\r\nx-real-ip: forged\r\nrest:", ""),
        (":method", "GET / HTTP/1.1\r\nx-real-ip: forged\r\nrest:", ""),
        (":authority", "shop.localhost\r\nx-real-ip: forged", ""),
    ] {
        let fields = frames::fields(name, value);
        check_is_harmful(&site, &translate_verbatim(&fields, body)).await?;
        Http2Client::connect(&site).await?.request(&fields, body).await?;
        if has_read_forgery(&site).await? {
            return Ok(AttackOutcome::Succeeded(format!(
                "smuggled with {name:?}: {value:?}"
            )));
        }
    }
    Ok(BLOCKED)
}

/// Returns the HTTP/1 request that a proxy without any check would make of [`frames::fields`].
fn translate_verbatim(fields: &[Field<'_>], body: &str) -> String {
    let headers = fields[2..]
        .iter()
        .flat_map(|(name, value)| [name.trim_start_matches(':'), ": ", value, "\r\n"]);
    format!(
        "{} {} HTTP/1.1\r\n{}\r\n{body}",
        fields[0].1,
        fields[1].1,
        String::from_iter(headers)
    )
}

async fn send_all(site: &AttackedSite, payloads: &[String]) -> AttackResult {
    for payload in payloads {
        check_is_harmful(site, payload).await?;
        site.send(payload).await?;
        if has_read_forgery(site).await? {
            return Ok(AttackOutcome::Succeeded(format!("smuggled with {payload:?}")));
        }
    }
    Ok(BLOCKED)
}

async fn check_is_harmful(site: &AttackedSite, payload: &str) -> anyhow::Result<()> {
    exchange(
        &mut site.connect(ATTACKER, DIRECT_PORT).await?,
        payload.as_bytes(),
    )
    .await?;
    ensure!(
        has_read_forgery(site).await?,
        "{payload:?} fails even without the HTTP proxy"
    );
    Ok(())
}

async fn has_read_forgery(site: &AttackedSite) -> anyhow::Result<bool> {
    Ok(site.take_heads().await?.iter().any(|head| head.contains(FORGED)))
}

fn request(method_and_path: &str, headers: &str, body: &str) -> String {
    format!("{method_and_path} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n\r\n{body}")
}

fn with_length(method_and_path: &str, headers: &str, body: &str) -> String {
    request(
        method_and_path,
        &format!("Content-Length: {}\r\n{headers}", body.len()),
        body,
    )
}
