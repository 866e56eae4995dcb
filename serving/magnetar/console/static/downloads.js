// Downloads the matches of a search. Only the response tells whether a file has all of them, so the script fetches it,
// saves it, and shows what its headers say: what the file contains, and where the next part is.
"use strict";

const SAVE_MS = 60000;
const outcome = document.getElementById("download");

async function download(url) {
  const response = await fetch(url);
  if (response.status === 401) return location.reload();  // The session has expired.
  if (!response.ok) throw new Error(await response.text());
  const file = document.createElement("a");
  file.download = response.headers.get("Content-Disposition").split('"')[1];
  file.href = URL.createObjectURL(await response.blob());
  file.click();
  setTimeout(() => URL.revokeObjectURL(file.href), SAVE_MS);
  outcome.replaceChildren(response.headers.get("Magnetar-Contents"));
  const next = response.headers.get("Link")?.match(/^<(.*)>/)[1];
  if (next) outcome.append(" ", Object.assign(document.createElement("a"), { href: next, text: "Download the next part" }));
}

document.addEventListener("click", async (event) => {
  const link = event.target.closest("a[href*='/messages/download?']");
  if (link === null) return;
  event.preventDefault();
  const before = [...outcome.querySelectorAll("a")];
  outcome.replaceChildren("Searching for the messages ...");
  outcome.scrollIntoView({ block: "nearest" });
  try {
    await download(link.href);
  } catch (error) {
    outcome.replaceChildren(`The download failed: ${error.message} `, ...before);
  }
  outcome.scrollIntoView({ block: "nearest" });
});
