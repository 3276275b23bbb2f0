// Keeps a page up to date. The server sends the whole document whenever it changes, and this script patches the
// differences into the page, so that focus, scroll position, selection and form input survive.
// Every page also works without it.
"use strict";

// The server sends an event at least every 3 seconds.
const SILENCE_TIMEOUT_MS = 10000;
const RECONNECT_DELAY_MS = 1000;
const COPIED_NOTICE_MS = 2000;
// A log that is scrolled to within this distance of its end follows new lines.
const FOLLOW_MARGIN_PX = 24;
// The attributes that the user or this script changes.
const CLIENT_ATTRIBUTES = new Set(["open", "data-copied"]);
// Whether the server updates this page.
const IS_LIVE = document.currentScript.hasAttribute("data-live");
// The secret in the names of the server's events. A server that takes over the port later does not know it.
const EVENT_SECRET = document.currentScript.dataset.events;

document.documentElement.classList.add("js");

// Patching

function patch(current, next) {
  if (current.isEqualNode(next)) return;
  if (current.nodeType !== Node.ELEMENT_NODE) {
    current.nodeValue = next.nodeValue;
  } else if (!current.hasAttribute("data-keep")) {
    patchAttributes(current, next);
    patchChildren(current, next);
  }
}

function patchAttributes(current, next) {
  for (const name of current.getAttributeNames()) {
    if (!next.hasAttribute(name) && !CLIENT_ATTRIBUTES.has(name)) current.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (current.getAttribute(name) !== value && !CLIENT_ATTRIBUTES.has(name)) current.setAttribute(name, value);
  }
}

// Pairs children by their id, and those without an id by their order among the children with the same tag.
function patchChildren(parent, nextParent) {
  const keyOf = (node) => `${node.nodeName} ${node.id || ""}`;
  const unpaired = new Map();
  for (const child of [...parent.childNodes].reverse()) {
    if (!unpaired.has(keyOf(child))) unpaired.set(keyOf(child), []);
    unpaired.get(keyOf(child)).push(child);
  }
  const pairs = [...nextParent.childNodes].map((next) => [unpaired.get(keyOf(next))?.pop(), next]);
  // Removing first means that the remaining children rarely move. A moved element loses its focus and scroll position.
  for (const children of unpaired.values()) children.forEach((child) => child.remove());
  let position = parent.firstChild;
  for (const [current, next] of pairs) {
    if (current) patch(current, next);
    if (current && current === position) {
      position = position.nextSibling;
    } else {
      parent.insertBefore(current || next, position);
    }
  }
}

function isAtEnd(log) {
  return log.scrollHeight - log.scrollTop - log.clientHeight < FOLLOW_MARGIN_PX;
}

function followLogs(except = []) {
  for (const log of document.querySelectorAll("[data-follow]")) {
    if (!except.includes(log)) log.scrollTop = log.scrollHeight;
  }
}

function showPage(html) {
  const next = new DOMParser().parseFromString(html, "text/html");
  const focused = document.activeElement;
  const scrolledUp = [...document.querySelectorAll("[data-follow]")].filter((log) => !isAtEnd(log));
  document.title = next.title;
  patch(document.body, next.body);
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
  followLogs(scrolledUp);
}

// The connection to `bulkhead ui`

let source = null;
let timer = null;
let lastEventAt = new Date();

function disconnect() {
  clearTimeout(timer);
  source?.close();
  source = null;
}

function connect() {
  disconnect();
  // A browser opens at most six connections to a server, so hidden tabs must not hold one.
  if (document.hidden || !IS_LIVE) return;
  source = new EventSource(location.pathname + location.search);
  source.addEventListener(`page-${EVENT_SECRET}`, (event) => {
    onEvent();
    showPage(event.data);
  });
  source.addEventListener(`heartbeat-${EVENT_SECRET}`, onEvent);
  source.addEventListener("error", onConnectionLost);
  timer = setTimeout(onConnectionLost, SILENCE_TIMEOUT_MS);
}

function onEvent() {
  lastEventAt = new Date();
  clearTimeout(timer);
  timer = setTimeout(onConnectionLost, SILENCE_TIMEOUT_MS);
}

// The first event of the next connection restores the elements that this function changes.
function onConnectionLost() {
  disconnect();
  const since = `${lastEventAt.toISOString().slice(11, 19)} UTC`;
  const message = `Stale since ${since}: bulkhead ui does not respond. If you restarted it, open its new link.`;
  document.getElementById("connection").dataset.state = "stale";
  // A screen reader announces each assignment, even of the same text.
  const status = document.getElementById("connection-text");
  if (status.textContent !== message) status.textContent = message;
  timer = setTimeout(connect, RECONNECT_DELAY_MS);
}

document.addEventListener("visibilitychange", connect);
// The browser would report the stream of a page that it is leaving as failed.
addEventListener("beforeunload", () => {
  disconnect();
  timer = setTimeout(connect, SILENCE_TIMEOUT_MS);
});
addEventListener("pagehide", disconnect);
addEventListener("pageshow", () => {
  followLogs();
  connect();
});

// Controls

document.addEventListener("click", async (event) => {
  const button = event.target.closest("button[data-copy]");
  if (!button) return;
  await navigator.clipboard.writeText(button.dataset.copy);
  button.dataset.copied = "";
  setTimeout(() => delete button.dataset.copied, COPIED_NOTICE_MS);
});

document.addEventListener("change", (event) => {
  if (event.target.matches("form[data-submit-on-change] select")) event.target.form.requestSubmit();
});

// A double click must not restart a service twice.
document.addEventListener("submit", (event) => {
  if (event.target.method !== "post") return;
  if (event.target.hasAttribute("aria-busy")) event.preventDefault();
  event.target.setAttribute("aria-busy", "true");
});
