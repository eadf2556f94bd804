// Keeps the ids of the page's pending timers in `window.pendingTimers`.
(() => {
  const pending = (window.pendingTimers = new Set());
  const { setTimeout, setInterval, clearTimeout } = window;
  window.setTimeout = (callback, delay, ...rest) => {
    const id = setTimeout(() => { pending.delete(id); callback(...rest); }, delay);
    pending.add(id);
    return id;
  };
  window.setInterval = (...all) => {
    const id = setInterval(...all);
    pending.add(id);
    return id;
  };
  // Timeouts and intervals share their ids.
  window.clearTimeout = window.clearInterval = (id) => { pending.delete(id); clearTimeout(id); };
})();
