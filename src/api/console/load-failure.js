// Says what to do if the modules of the console do not load.
//
// This is a classic script, because its request has no `Origin` header. The request for a module has one, so the node
// refuses modules if a proxy has replaced `Host`.
addEventListener("error", ({ target }) => {
  if (!(target instanceof HTMLScriptElement)) return;
  document.getElementById("console").replaceChildren(document.querySelector("template").content.cloneNode(true));
}, { capture: true });
