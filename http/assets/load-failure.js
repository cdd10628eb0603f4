// Reports a module that did not load. The console runs only if all of them do, so this is a classic script.

window.addEventListener("error", ({ target }) => {
  if (target instanceof HTMLScriptElement) document.documentElement.classList.add("load-failed");
}, true);
