// Keeps the page current, or says in the bar at the top of the window that it is not.
// Keyboard shortcuts, except in form fields: "/" focuses the search field, and "p" pauses the updates.
"use strict";

const EVERY_MS = 2000;
const TIMEOUT_MS = 15000;  // A page that follows a topic can search for 10 s.
const LATE_MS = 8000;
const SNAPSHOT_MS = 60000;
const content = document.getElementById("content");
const stale = document.getElementById("stale");
const isLive = content.hasAttribute("data-live");
let serverNotice = stale.textContent;
let updatedAt = new Date();
let paused = false;
let failed = false;
let updating = false;

function notice() {
  const age = Date.now() - updatedAt;
  const since = `This page was last updated at ${updatedAt.toLocaleTimeString()}.`;
  if (!isLive) return age > SNAPSHOT_MS && content.querySelector("section") ? `${since} It does not refresh.` : "";
  if (paused) return `Updates are paused: press p to resume. ${since}`;
  if (failed) return `The console is not responding. ${since}`;
  return age > LATE_MS ? `Waiting for the console. ${since}` : serverNotice;
}

function showNotice() {
  const text = notice();
  stale.hidden = text === "";
  if (stale.textContent !== text) stale.textContent = text;
}

// Idiomorph changes only the nodes that differ, and finds them by their ids. That keeps the focus, the selection and
// the scroll position. Forms and expanded details belong to the user.
function patch(page) {
  const focused = document.activeElement;
  const href = focused.getAttribute("href");
  Idiomorph.morph(content, page.getElementById("content"), {
    callbacks: {
      beforeNodeMorphed: (node) => node.nodeName !== "FORM",
      beforeAttributeUpdated: (name) => name !== "open",
    },
  });
  // If "Drain" has become "Stop draining", the Enter key must not follow a link that the user did not choose.
  if (href !== null && (document.activeElement !== focused || focused.getAttribute("href") !== href)) {
    const same = [...content.querySelectorAll("a")].find((link) => link.getAttribute("href") === href);
    (same ?? content).focus({ preventScroll: true });
  }
}

async function update() {
  if (!isLive || document.hidden || paused || updating) return;
  updating = true;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.status === 401) return location.reload();  // The session has expired.
    if (!response.ok) throw new Error(response.status);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    if (paused) return;
    patch(page);
    [serverNotice, updatedAt, failed] = [page.getElementById("stale").textContent, new Date(), false];
  } catch {
    failed = true;
  } finally {
    updating = false;
    showNotice();
  }
}

function refresh() {
  showNotice();
  update();
}

setInterval(refresh, EVERY_MS);
document.addEventListener("visibilitychange", refresh);

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, textarea, select")) return;
  if (event.key === "/") {
    event.preventDefault();
    document.querySelector("input[type=search]")?.focus();
  } else if (event.key === "p") {
    paused = !paused;
    refresh();
  }
});

// The button below a preview applies the previewed values, so it is disabled when the form above it is edited.
content.addEventListener("input", (event) => {
  const [form, confirm] = content.querySelectorAll("form");
  if (confirm && event.target.form === form) confirm.querySelector("button").disabled = true;
});
