// A browser gives up what it is fetching when the network changes (another Wi-Fi, a VPN), and a page without one of its scripts
// stays empty: then it is opened again. Comes before the other scripts, and hears what becomes of them.

const TRIES = 5;
const KEY = "isobar.tries";
let isWhole = true;

function failed({ target }) {
  if (target.localName !== "script" || !isWhole) return;
  isWhole = false;
  const tries = Number(sessionStorage.getItem(KEY)) + 1;
  if (tries < TRIES) {
    sessionStorage.setItem(KEY, tries);
    setTimeout(() => location.reload(), 200 * tries);
    return;
  }
  sessionStorage.removeItem(KEY);
  document.getElementById("main").textContent = "The page failed to load completely. Reload it.";
}

// Errors of elements do not bubble.
addEventListener("error", failed, true);
addEventListener("load", () => isWhole && sessionStorage.removeItem(KEY));
