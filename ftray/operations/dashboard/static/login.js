// Exchanges the token, or a login link's ticket, for a session. The token itself is never stored.
const error = document.getElementById("error");

function enter() {
  location.replace(`./${location.hash.startsWith("#/") ? location.hash : ""}`);
}

async function logIn(credential) {
  error.textContent = "";
  try {
    const response = await fetch("api/login", { method: "POST", body: JSON.stringify(credential) });
    const answer = await response.json();
    if (!response.ok) {
      error.textContent = `Login failed: ${answer.error}.`;
      return;
    }
    localStorage.setItem("ftray-key", answer.key);
    localStorage.setItem("ftray-viewer", answer.viewer ? "1" : "");
    enter();
    return true;
  } catch {
    error.textContent = "The dashboard does not answer. Check that its head is running.";
  }
}

async function start() {
  const ticket = new URLSearchParams(location.hash.slice(1)).get("ticket");
  const key = localStorage.getItem("ftray-key");
  if (ticket) history.replaceState(null, "", location.pathname);
  // The ticket comes first, since it may have other rights than the present session.
  if (ticket && (await logIn({ ticket }))) return;
  // A link from another site arrives without the cookie, even if there is a session.
  if (key && (await fetch("api/session", { headers: { "x-ftray-key": key } })).ok) enter();
}

document.getElementById("form").addEventListener("submit", (event) => {
  event.preventDefault();
  logIn({ token: document.getElementById("token").value });
});
addEventListener("hashchange", start);
start();
