// SPDX-License-Identifier: Apache-2.0
//
// Keeps the access token. Unlike a cookie, sessionStorage is private to this port and this tab. A
// tab gets the token only from the reader, or from the tab in which the reader opened it.

export const accessToken = () => sessionStorage.getItem("token");

/** Takes the token from the printed address, and replaces that address with `hash`. */
export function takeTokenFromAddress(hash) {
  const match = /^#token=([0-9a-f]+)$/.exec(location.hash);

  if (!match) return;
  sessionStorage.setItem("token", match[1]);
  history.replaceState(null, "", hash);
}

/** Takes a token, or the printed address. Returns false if `text` is neither. */
export function takePastedToken(text) {
  const match = /(?:^|#token=)([0-9a-f]+)$/.exec(text.trim());

  if (match) sessionStorage.setItem("token", match[1]);
  return Boolean(match);
}

/** Handles a click that asks for a new tab. Only window.open copies sessionStorage to it. */
export function openInNewTab(event) {
  const anchor = event.target.closest("a[href^='#']");
  const isWithKey = event.button === 0 && (event.ctrlKey || event.metaKey || event.shiftKey);

  if (!anchor || !(isWithKey || event.button === 1)) return;
  event.preventDefault();
  window.open(anchor.href);
}
