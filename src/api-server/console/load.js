// The bootstrap script. Browsers abort requests when a network interface appears or disappears, which happens for every
// pod on a machine that runs a cluster. So all other modules load in one request, and failed loads are retried.

const [STYLESHEET, MODULES] = ["/console/style.css", "/console/all.js"];
const PAUSE_MS = 200;
const PAUSE_MS_MAX = 5_000;

/** Whether the stylesheet has loaded: it defines this color. */
const isStyled = () => getComputedStyle(document.documentElement).getPropertyValue('--ground') !== '';

/** Each attempt uses a different URL, because browsers cache failed module loads. */
async function style(tries) {
  if (isStyled()) return;
  const link = document.querySelector('link[rel="stylesheet"]');
  await new Promise((done) => {
    link.onload = done;
    link.onerror = done;
    link.href = `${STYLESHEET}?${tries}`;
  });
  if (!isStyled()) throw new Error(`${STYLESHEET} failed to load`);
}

const begin = (tries) => import(`${MODULES}?${tries}`);

for (const part of [style, begin]) {
  for (let [tries, ms, isDone] = [0, PAUSE_MS, false]; !isDone; tries += 1) {
    try {
      await part(tries);
      isDone = true;
    } catch (error) {
      document.getElementById('page').textContent = `The console failed to load. Retrying: ${error.message}`;
      await new Promise((resolve) => setTimeout(resolve, ms));
      ms = Math.min(2 * ms, PAUSE_MS_MAX);
    }
  }
}
