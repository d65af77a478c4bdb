// Keeps the parts of a page with the ids "progress", "results" and "controls" up to date. They are
// changed in place, so what the operator has typed, selected, opened or scrolled to stays.
"use strict";

const seconds = () => Number(document.getElementById("progress")?.dataset.seconds);
// The id of a chain leads to another call as the chain goes on, so a call's page names its own address.
const followed = document.getElementById("progress")?.dataset.address ?? location.href;

async function refresh() {
  if (!document.hidden) {
    try {
      const answer = await fetch(followed, { credentials: "same-origin" });
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      document.body.classList.toggle("stale", !page.getElementById("progress"));
      if (page.getElementById("progress")) {
        replace("progress", page);
        replace("results", page);
        replace("controls", page);
      }
    } catch {
      document.body.classList.add("stale");
    }
  }
  plan();
}

function plan() {
  if (seconds()) {
    setTimeout(refresh, seconds() * 1000);
  }
}

function replace(id, page) {
  const shown = document.getElementById(id);
  const current = page.getElementById(id);
  if (!current) {
    shown?.closest("form")?.remove(); // An ended bulk action has no controls.
  } else if (shown) {
    update(shown, current);
  }
}

function update(shown, current) {
  if (shown.isEqualNode(current)) {
    return;
  }
  if (!(shown instanceof Element)) {
    updateText(shown, current.data);
    return;
  }
  const names = new Set([...shown.getAttributeNames(), ...current.getAttributeNames()]);
  names.delete("open");
  for (const name of names) {
    if (!current.hasAttribute(name)) {
      shown.removeAttribute(name);
    } else if (shown.getAttribute(name) !== current.getAttribute(name)) {
      shown.setAttribute(name, current.getAttribute(name));
    }
  }
  const old = [...shown.childNodes];
  for (const child of [...current.childNodes]) {
    const wanted = identity(child);
    const candidates = child instanceof Element ? old : old.slice(0, 1);
    const index = candidates.findIndex((node) => identity(node) === wanted);
    if (index < 0) {
      shown.insertBefore(child.cloneNode(true), old[0] ?? null);
    } else {
      old.splice(0, index).forEach((node) => node.remove());
      update(old.shift(), child);
    }
  }
  old.forEach((node) => node.remove());
}

// Tells which new node continues an old node. A focused link or button never becomes another one.
function identity(node) {
  if (!(node instanceof Element)) {
    return node.nodeName;
  }
  const label = node.matches("dd, h2 + pre") ? node.previousElementSibling : node;
  const text = label?.matches("h2, dt, button") ? label.textContent : "";
  return [node.nodeName, node.id, node.classList[0], node.getAttribute("href"), text].join();
}

// A log that is scrolled to its end stays there. While a part of it is selected, it only grows.
function updateText(node, text) {
  const log = node.parentElement.closest("pre");
  const isSelected = log && !getSelection().isCollapsed && getSelection().containsNode(node, true);
  const isAtEnd = log && log.scrollHeight - log.scrollTop - log.clientHeight < 2;
  if (text.startsWith(node.data)) {
    node.appendData(text.slice(node.length));
  } else if (!isSelected) {
    node.data = text;
  }
  if (isAtEnd && !isSelected) {
    log.scrollTop = log.scrollHeight;
  }
}

plan();

// On small screens each row of a change list becomes a card, whose cells need labels.
const list = document.getElementById("result_list");
list?.classList.add("cards");
for (const cell of list?.querySelectorAll("tbody td:not(.action-checkbox)") ?? []) {
  cell.dataset.label = list.rows[0].cells[cell.cellIndex].textContent.trim();
}
