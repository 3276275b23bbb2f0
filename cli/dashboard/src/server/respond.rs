//! Turns a request into a response.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, StatusCode};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use bulkhead_platform::sync::lock;
use tokio::time::timeout;

use super::document::{self, View};
use super::gate::{Rejection, Session};
use super::{READ_TIMEOUT, Site, live};
use crate::pages::confirm;
use crate::route::{ActionKind, Link, Parameters, Route};
use crate::{Action, Cluster};

/// Maximum size of a form.
const MAX_FORM_BYTES: usize = 4 << 10;
/// Maximum time for which a page waits for data that is not in the snapshot. Slower data arrives as an update.
const FIRST_PAINT_WAIT: Duration = Duration::from_millis(100);

/// The headers of every response.
const SECURITY_HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
         form-action 'self'; base-uri 'self'; frame-ancestors 'none'",
    ),
    // The URL contains the secret prefix. With `no-referrer`, browsers would send forms with `Origin: null`.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// The path, the media type and the content of each embedded file.
const ASSETS: [(&str, &str, &str); 3] = [
    (
        "assets/style.css",
        "text/css; charset=utf-8",
        include_str!("../../assets/style.css"),
    ),
    (
        "assets/dashboard.js",
        "text/javascript; charset=utf-8",
        include_str!("../../assets/dashboard.js"),
    ),
    (
        "assets/icon.svg",
        "image/svg+xml",
        include_str!("../../assets/icon.svg"),
    ),
];

/// Returns the response to a request.
pub(super) async fn to(request: Request<Body>, site: &Arc<Site>, cluster: &impl Cluster) -> Response {
    let mut response = route(request, site, cluster)
        .await
        .unwrap_or_else(|rejection| reject(site, rejection));
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if !headers.contains_key(CACHE_CONTROL) {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    response
}

async fn route(
    request: Request<Body>,
    site: &Arc<Site>,
    cluster: &impl Cluster,
) -> Result<Response, Rejection> {
    let (head, body) = request.into_parts();
    let path = lock(&site.gate).locate(&head.headers, head.uri.path())?;
    let parameters = Parameters::parse(head.uri.query().unwrap_or_default().as_bytes());
    let (base, now) = (lock(&site.gate).base(), site.store.now());
    if let Some((_, media_type, content)) = ASSETS.into_iter().find(|(name, ..)| *name == path) {
        // The prefix is new for each process, so a URL never gets other content.
        let headers = [
            (CONTENT_TYPE, media_type),
            (CACHE_CONTROL, "private, max-age=86400, immutable"),
        ];
        return Ok((headers, content).into_response());
    }
    if path == "login" && head.method == Method::GET {
        let cookie = lock(&site.gate).log_in(parameters.get("token"), now)?;
        return Ok(([(SET_COOKIE, cookie)], Html(document::logged_in(&base))).into_response());
    }
    let session = lock(&site.gate).authenticate(&head.headers, now)?;
    let Some(route) = Route::parse(path) else {
        return Ok((StatusCode::NOT_FOUND, Html(document::not_found(&base))).into_response());
    };
    let view = View::new(base, Link { route, parameters }, &session);
    let wants_events = head
        .headers
        .get(ACCEPT)
        .is_some_and(|accept| accept == "text/event-stream");
    Ok(match (&head.method, view.link.route.clone()) {
        (&Method::GET, _) if wants_events => live::stream(site.clone(), view, head.headers),
        (&Method::GET | &Method::HEAD, _) => Html(first_paint(site, &view).await).into_response(),
        (&Method::POST, Route::Confirm(kind, target)) => {
            let form = read_form(&head, body, &session).await?;
            act(site, cluster, view, (kind, &target), &form).await
        }
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    })
}

/// Renders a page, with the data that arrives within [`FIRST_PAINT_WAIT`].
async fn first_paint(site: &Site, view: &View) -> String {
    let store = &site.store;
    let (page, unanswered) = view.render(store);
    let count_answers = || {
        let data = store.data();
        unanswered
            .iter()
            .filter(|query| data.answers.contains_key(query))
            .count()
    };
    let mut changes = store.changes();
    let answered = changes.wait_for(|()| count_answers() == unanswered.len());
    drop(timeout(FIRST_PAINT_WAIT, answered).await);
    match count_answers() {
        0 => page,
        _ => view.render(store).0,
    }
}

/// Reads a form, and checks that it comes from the dashboard.
async fn read_form(head: &Parts, body: Body, session: &Session) -> Result<Parameters, Rejection> {
    let Ok(Ok(bytes)) = timeout(READ_TIMEOUT, to_bytes(body, MAX_FORM_BYTES)).await else {
        return Err(Rejection::Forged);
    };
    let form = Parameters::parse(&bytes);
    session.authorize_change(&head.headers, form.get(confirm::CSRF_FIELD))?;
    Ok(form)
}

/// Performs a confirmed action. Redirects to the page that shows its effect, or shows why it failed.
async fn act(
    site: &Site,
    cluster: &impl Cluster,
    mut view: View,
    (kind, target): (ActionKind, &str),
    form: &Parameters,
) -> Response {
    let next = confirm::subject_page(&site.store.data().snapshot, kind, target);
    let result = match Action::parse(kind, target, form) {
        Ok(action) => Box::pin(cluster.perform(&action)).await,
        Err(problem) => Err(problem),
    };
    let Err(problem) = result else {
        let next = next.with(document::DONE_PARAMETER, kind.slug());
        return Redirect::to(&format!("{}{next}", view.base)).into_response();
    };
    let status = if problem.is_denial() {
        StatusCode::FORBIDDEN
    } else {
        StatusCode::UNPROCESSABLE_ENTITY
    };
    view.failure = Some(problem);
    (status, Html(view.render(&site.store).0)).into_response()
}

/// Returns the response to a rejected request. Only a client that knows the prefix gets a page that contains it.
fn reject(site: &Site, rejection: Rejection) -> Response {
    let page = |title, text| Html(document::message(&lock(&site.gate).base(), title, text));
    let new_link = "Press Enter in the terminal that runs 'bulkhead ui' to get a new login link.";
    match rejection {
        Rejection::ForeignHost => {
            let text = "The dashboard answers only requests for the host name in its login link.\n";
            (StatusCode::MISDIRECTED_REQUEST, text).into_response()
        }
        Rejection::UnknownPrefix => {
            let text = "Open the login link that 'bulkhead ui' has printed.\n";
            (StatusCode::NOT_FOUND, text).into_response()
        }
        Rejection::InvalidLink => (
            StatusCode::FORBIDDEN,
            page("This link was used or has expired", new_link),
        )
            .into_response(),
        Rejection::NoSession => {
            (StatusCode::FORBIDDEN, page("You are not logged in", new_link)).into_response()
        }
        Rejection::Forged => {
            let text = "The request did not come from a form of this session. Go back, reload the page, and try again.";
            (StatusCode::FORBIDDEN, page("Nothing was changed", text)).into_response()
        }
    }
}
