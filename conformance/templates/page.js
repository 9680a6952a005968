"use strict";
(() => {
  const entries = [...document.querySelectorAll(".entry")];
  const tiles = [...document.querySelectorAll(".tile")];
  const buttons = [...document.querySelectorAll(".tally button[data-state]")];
  const search = document.querySelector("#search");

  function filter() {
    const shown = new Set(buttons.filter((b) => b.getAttribute("aria-pressed") === "true").map((b) => b.dataset.state));
    const words = search.value.toLowerCase().split(/\s+/).filter(Boolean);
    for (const element of [...entries, ...tiles]) {
      const fits = words.every((word) => element.dataset.words.includes(word));
      element.hidden = !shown.has(element.dataset.state) || !fits;
    }
    for (const group of document.querySelectorAll("section.group"))
      group.hidden = !group.querySelector(".entry:not([hidden])");
  }

  function open() {
    const entry = location.hash && document.getElementById(decodeURIComponent(location.hash.slice(1)));
    if (!entry || !entry.matches(".entry")) return;
    if (entry.hidden) {
      search.value = "";
      for (const button of buttons) button.setAttribute("aria-pressed", "true");
      filter();
    }
    entry.open = true;
    entry.scrollIntoView();
  }

  // Covers a diagram's node names with a copy that stays at the top while the diagram scrolls.
  function pinNames(picture) {
    const names = [...picture.querySelectorAll(".box, .name")];
    const { y = 0, height = 0 } = names[0]?.getBBox() ?? {};
    const [top, bottom] = [y - 4, y + height + 4];
    const head = picture.cloneNode(false);
    head.append(...names.map((name) => name.cloneNode(true)));
    head.classList.add("pinned");
    head.ariaHidden = "true";
    head.setAttribute("viewBox", `0 ${top} ${picture.getAttribute("width")} ${bottom - top}`);
    head.setAttribute("height", bottom - top);
    head.style.margin = `${top}px 0 ${-bottom}px`;
    picture.before(head);
  }

  // A diagram can only be scrolled once it is visible, so wait until it has a size.
  const diagrams = new ResizeObserver((changes) => {
    for (const { target: box } of changes) {
      if (!box.clientHeight) continue;
      diagrams.unobserve(box);
      pinNames(box.querySelector("svg"));
      const label = box.querySelector(".offending ~ .msg g") ?? [...box.querySelectorAll(".rule + .band")].pop();
      const failure = (label ?? box.querySelector(".last"))?.getBoundingClientRect();
      if (!failure) continue;
      const view = box.getBoundingClientRect();
      box.scrollTop += failure.bottom - view.top - box.clientHeight / 2;
      if (label) box.scrollLeft += (failure.left + failure.right - view.left - view.right) / 2;
    }
  });
  for (const box of document.querySelectorAll(".drawn")) diagrams.observe(box);

  for (const button of buttons)
    button.addEventListener("click", () => {
      button.setAttribute("aria-pressed", String(button.getAttribute("aria-pressed") !== "true"));
      filter();
    });
  search.addEventListener("input", filter);
  addEventListener("hashchange", open);
  // A second click on a link does not change the hash.
  for (const link of document.querySelectorAll('a[href^="#"]')) link.addEventListener("click", () => setTimeout(open));
  document.querySelector("#unfold").addEventListener("click", () => {
    const close = entries.every((entry) => entry.hidden || entry.open);
    for (const entry of entries) if (!entry.hidden) entry.open = !close;
  });
  open();

  // The replay commands name this page's directory. On Windows they run in WSL, where its path differs.
  if (location.protocol === "file:" && !navigator.platform.startsWith("Win")) {
    const directory = decodeURIComponent(new URL(".", location).pathname).slice(0, -1);
    for (const out of document.querySelectorAll(".out")) out.textContent = `'${directory.replaceAll("'", "'\\''")}'`;
  }
})();
