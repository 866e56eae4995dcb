// Keeps the page current: fetches its URL periodically, and replaces the content if it has changed.
// Keyboard shortcuts, except in form fields: "/" focuses the search field, and "p" pauses the updates.
"use strict";

const EVERY_MS = 2000;
const MISSED_MAX = 3;
const content = document.getElementById("content");
const stale = document.getElementById("stale");
let paused = false;
let missed = 0;
let updatedAt = new Date();

function say(text) {
  stale.hidden = text === "";
  if (stale.textContent !== text) stale.textContent = text;
}

// Replacing the content would discard the user's text selection or form input.
function isInUse() {
  if (document.activeElement.matches("main input, main select, main textarea")) return true;
  const selection = getSelection();
  return !selection.isCollapsed && content.contains(selection.anchorNode);
}

function replace(text) {
  const page = new DOMParser().parseFromString(text, "text/html").getElementById("content");
  if (page === null) return;
  for (const details of page.querySelectorAll("details")) details.open = document.getElementById(details.id)?.open;
  if (page.innerHTML === content.innerHTML) return;
  const folded = document.activeElement.matches("summary") ? document.activeElement.parentElement.id : null;
  const links = () => [...content.querySelectorAll("a")];
  const href = content.contains(document.activeElement) ? document.activeElement.getAttribute("href") : null;
  content.replaceChildren(...page.childNodes);
  if (folded !== null) document.getElementById(folded)?.firstElementChild.focus({ preventScroll: true });
  if (href !== null) links().find((link) => link.getAttribute("href") === href)?.focus({ preventScroll: true });
}

async function update() {
  if (!content.hasAttribute("data-live") || document.hidden || paused || isInUse()) return;
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(5000) });
    if (response.status === 401) return location.reload();  // The session has expired.
    if (!response.ok) throw new Error(response.status);
    const text = await response.text();
    if (paused || isInUse()) return;
    replace(text);
    updatedAt = new Date();
    missed = 0;
    say("");
  } catch {
    missed += 1;
    if (missed >= MISSED_MAX) say(`The console server is not responding. This page was last updated at ${updatedAt.toLocaleTimeString()}.`);
  }
}

async function run() {
  for (;;) {
    await new Promise((done) => setTimeout(done, EVERY_MS));
    await update();
  }
}

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("input, textarea, select")) return;
  if (event.key === "/") {
    event.preventDefault();
    document.querySelector("input[type=search]").focus();
  } else if (event.key === "p") {
    paused = !paused;
    say(paused ? "Updates are paused. Press p to resume." : "");
  }
});

// The button below a preview applies the previewed values, so it is disabled when the form above it is edited.
content.addEventListener("input", (event) => {
  const [form, confirm] = content.querySelectorAll("form");
  if (confirm && event.target.form === form) confirm.querySelector("button").disabled = true;
});

run();
