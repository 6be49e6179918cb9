// Refreshes the status page in place, because a reload would lose the search text and the focus.
"use strict";

const root = document.documentElement;
const interval = 1000 * Number(root.dataset.refresh);
// Loaded now, because a daemon that hangs cannot serve it.
const warningIcon = Object.assign(new Image(), { src: "/icon-wait.svg" });
let timer;
let isRefreshing = false;

// Changes only what differs, so that a typed text, a selection and a scroll position survive.
function update(node, fresh) {
  if (node.isEqualNode(fresh)) return;
  if (node.nodeName !== fresh.nodeName || node.nodeType !== Node.ELEMENT_NODE) {
    node.replaceWith(fresh);
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const children = [...node.childNodes];
  const freshChildren = [...fresh.childNodes];
  freshChildren.forEach((child, i) => (children[i] ? update(children[i], child) : node.append(child)));
  children.slice(freshChildren.length).forEach((child) => child.remove());
}

function show(page) {
  const stylesheet = (source) => source.querySelector("link[rel=stylesheet]").getAttribute("href");
  if (stylesheet(page) !== stylesheet(document)) location.reload(); // rotator was upgraded
  const focusedLink = document.activeElement?.getAttribute("href");
  document.title = page.title;
  update(document.querySelector("link[rel=icon]"), page.querySelector("link[rel=icon]"));
  update(document.body, page.body);
  // A new row or notice moves the links below it.
  if (focusedLink && document.activeElement.getAttribute("href") !== focusedLink) {
    const link = [...document.links].find((other) => other.getAttribute("href") === focusedLink);
    link?.focus({ preventScroll: true });
  }
  root.className = "live";
}

function expire() {
  root.className = "expired";
  document.title = document.querySelector(".outdated b").textContent;
  document.querySelector("link[rel=icon]").setAttribute("href", warningIcon.src);
}

async function refresh() {
  if (isRefreshing) return;
  isRefreshing = true;
  clearTimeout(timer);
  // A daemon that hangs still accepts the connection, so only a timeout notices it.
  const request = new AbortController();
  const timeout = setTimeout(() => request.abort(), (interval * 2) / 3);
  try {
    const response = await fetch(location.href, { signal: request.signal });
    if (!response.ok) throw new Error(response.statusText);
    show(new DOMParser().parseFromString(await response.text(), "text/html"));
  } catch {
    expire();
  }
  clearTimeout(timeout);
  isRefreshing = false;
  timer = setTimeout(refresh, interval);
}

root.className = "live";
timer = setTimeout(refresh, interval);
// Browsers slow down or stop the timers of a hidden tab.
document.addEventListener("visibilitychange", () => document.hidden || refresh());
