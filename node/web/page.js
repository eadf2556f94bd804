// The dashboard. It asks the control API, read-only, and shows what it says; all text is set as text, never as markup.

const given = location.hash.slice(1);
const isSecret = /^[0-9a-f]{32}$/.test(given);
const secret = isSecret ? given : sessionStorage.getItem('secret') ?? '';
sessionStorage.setItem('secret', secret);
if (isSecret) history.replaceState(null, '', location.pathname);

const byId = (id) => document.getElementById(id);
const filter = byId('filter');

async function ask(path) {
  const answer = await fetch(path, { headers: { Authorization: `Bearer ${secret}` } });
  if (!answer.ok) {
    const { error } = await answer.json().catch(() => ({}));
    throw new Error([error?.message ?? answer.statusText, error?.hint].filter(Boolean).join('. '));
  }
  return answer;
}
const get = async (path) => (await ask(path)).json();

// Elements

function make(tag, properties, ...children) {
  const { dataset, attributes, ...plain } = properties ?? {};
  const element = Object.assign(document.createElement(tag), plain);
  Object.assign(element.dataset, dataset);
  for (const [name, value] of Object.entries(attributes ?? {})) element.setAttribute(name, value);
  element.append(...children.flat().filter((child) => child !== null && child !== undefined));
  return element;
}

function draw(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const said = (text, look) => make('span', { className: look ?? '' }, String(text));

// A table. `columns`: names, with `>` before those of numbers; `rows`: cells as texts or elements.
function table(caption, columns, rows) {
  const words = filter.value.toLowerCase().split(/\s+/).filter(Boolean);
  const text = (row) => row.map((cell) => cell?.textContent ?? cell ?? '').join(' ').toLowerCase();
  const shown = rows.filter((row) => words.every((word) => text(row).includes(word)));
  const look = (place) => (columns[place].startsWith('>') ? 'number' : '');
  const heading = columns.map((name, place) =>
    make('th', { scope: 'col', className: look(place) }, name.replace('>', '')));
  const body = shown.slice(0, 500).map((row) =>
    make('tr', {}, row.map((cell, place) => make('td', { className: look(place) }, cell ?? ''))));
  const left = shown.length > body.length ? `; the first ${body.length} are shown: use the filter` : '';
  const count = words.length ? `${shown.length} of ${rows.length}` : `${rows.length}`;
  return make('div', { className: 'scroll' }, make('table', {},
    make('caption', {}, `${caption}: ${count}${left}`),
    make('thead', {}, make('tr', {}, heading)), make('tbody', {}, body)));
}

// Figures

const byName = (one, other) => named(one).localeCompare(named(other), undefined, { numeric: true });
const named = (who) => who?.name ?? who?.id?.slice(0, 8) ?? '–';
const millis = (us) => (us === undefined || us === null ? '–' : `${(us / 1000).toPrecision(3)} ms`);
const looks = {
  alive: 'good', ready: 'good', healthy: 'good', suspect: 'doubtful', restarting: 'doubtful', pending: 'doubtful',
  degraded: 'doubtful', failed: 'bad', conflict: 'bad', error: 'bad', unhealthy: 'bad',
};

function bytes(count) {
  const units = ['B', 'kB', 'MB', 'GB'];
  let unit = 0;
  for (; count >= 1000 && unit < units.length - 1; unit += 1) count /= 1000;
  return `${count >= 100 || unit === 0 ? Math.round(count) : count.toPrecision(2)} ${units[unit]}/s`;
}

function stateOf(it) {
  const state = it.state.state === 'ready' && it.degraded?.length ? 'degraded' : it.state.state;
  const why = state === 'degraded' ? it.degraded.join('; ') : it.state.why;
  return said(why ? `${state}: ${why}` : state, looks[state]);
}

// Data, asked for as often as a view needs it. `last` keeps answers, so that a view shows something at once.

const last = {};
const paths = {
  status: '/v1/status', members: '/v1/members', networks: '/v1/networks', services: '/v1/services',
  endpoints: '/v1/hosts/endpoints', usage: '/v1/ipam/usage', links: '/v1/hosts/links', flows: '/v1/hosts/flows',
  spread: '/v1/hosts/spread',
};

const events = [];
let drawing = 0;
const repeats = (event, other) => other.host.id === event.host.id && other.kind === event.kind && other.name === event.name
  && (other.repeated?.first_us ?? other.at_us) === event.repeated.first_us;
async function follow() {
  const reader = (await ask('/v1/events?since_s=86400')).body.pipeThrough(new TextDecoderStream()).getReader();
  let text = '';
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (text + value).split('\n');
    text = lines.pop();
    for (const line of lines) {
      const event = line.startsWith('data:') ? JSON.parse(line.slice(5)) : null;
      if (!event) continue;
      // A repeat stands for the events before it.
      const earlier = event.repeated ? events.findIndex((other) => repeats(event, other)) : -1;
      if (earlier >= 0) events.splice(earlier, 1);
      events.unshift(event);
    }
    events.length = Math.min(events.length, 2000);
    if (current.wants.includes('events') && !drawing) drawing = setTimeout(() => { drawing = 0; show(); }, 500);
  }
}

// How long writes took since the page was opened: the difference to the first answer of each host.
const firstSpread = new Map();
function spread() {
  const { bounds_us: bounds, hosts } = last.spread ?? { bounds_us: [], hosts: [] };
  const sums = Array(bounds.length + 1).fill(0);
  for (const { host, counts } of hosts) {
    if (!firstSpread.has(host.id)) firstSpread.set(host.id, counts);
    const first = firstSpread.get(host.id);
    counts.forEach((count, place) => { sums[place] += Math.max(0, count - first[place]); });
  }
  const all = sums.reduce((sum, count) => sum + count, 0);
  const within = (share) => {
    let sum = 0;
    const place = sums.findIndex((count) => (sum += count) >= share * all);
    return place < bounds.length ? `${bounds[place] / 1000} ms` : `more than ${bounds.at(-1) / 1000} ms`;
  };
  if (!all) return make('p', { className: 'faint' }, 'Waiting for the first writes to arrive at other hosts …');
  const [width, height, most] = [46, 110, Math.max(...sums)];
  const bars = sums.map((count, place) => {
    const high = (count / most) * height;
    const label = place < bounds.length ? `${bounds[place] / 1000}` : 'more';
    return draw('g', { transform: `translate(${place * width} 0)` },
      draw('rect', { class: 'bar', x: 2, width: width - 4, y: height - high, height: high }),
      draw('text', { x: width / 2, y: height + 14, 'text-anchor': 'middle' }, label));
  });
  const size = `0 0 ${width * sums.length} ${height + 18}`;
  return make('div', {},
    make('p', { id: 'spread' }, `Half of ${all} arrivals took at most ${within(0.5)}, 99 % at most ${within(0.99)}.`),
    draw('svg', { viewBox: size, width: width * sums.length, role: 'img', 'aria-label': 'arrivals by milliseconds' }, ...bars),
    make('p', { className: 'faint' }, 'Milliseconds from a write on one host until it is on another, since this page was opened.'));
}

// The paths between hosts

function pairs() {
  const hosts = last.links?.hosts ?? [];
  const names = new Map((last.members ?? []).map((member) => [member.id, named(member)]));
  return hosts.flatMap(({ host, links }) => links.map((link) => ({ ...link, from: host.id, fromName: named(host), toName: names.get(link.to) ?? link.to.slice(0, 8) })));
}

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function portText({ published, target, protocol, count }) {
  const numbers = (first) => (count ? `${first}-${first + count - 1}` : first);
  return `${numbers(published)}→${numbers(target)}/${protocol}`;
}

// One square for each pair of hosts: worse is stronger. The table below it says the same of the worst.
function matrix(all) {
  const names = new Map(all.flatMap((pair) => [[pair.from, pair.fromName], [pair.to, pair.toName]]));
  const hosts = [...names].map(([id, name]) => ({ id, name })).sort(byName);
  const places = new Map(hosts.map(({ id }, place) => [id, place]));
  const cell = Math.max(2, Math.min(22, Math.floor(900 / Math.max(1, hosts.length))));
  const left = cell >= 14 ? 130 : 0;
  const canvas = make('canvas', {
    width: left + cell * hosts.length, height: cell * hosts.length,
    attributes: { role: 'img', 'aria-label': 'round trips between all hosts; the table lists the worst' },
  });
  const context = canvas.getContext('2d');
  const slowest = all.reduce((most, pair) => Math.max(most, pair.rtt_us ?? 0), 1);
  context.font = '13px system-ui, sans-serif';
  context.fillStyle = colour('ink');
  if (left) hosts.forEach(({ name }, place) => context.fillText(name, 0, place * cell + 15, left - 8));
  for (const pair of all) {
    const isBad = pair.cut_off || pair.loss_permille >= 50;
    context.fillStyle = colour(isBad ? 'bad' : 'accent');
    context.globalAlpha = isBad ? 1 : 0.15 + 0.85 * ((pair.rtt_us ?? 0) / slowest);
    const gap = cell > 4 ? 1 : 0;
    context.fillRect(left + places.get(pair.to) * cell, places.get(pair.from) * cell, cell - gap, cell - gap);
  }
  const byPlace = new Map(all.map((pair) => [`${places.get(pair.to)} ${places.get(pair.from)}`, pair]));
  canvas.addEventListener('mousemove', (event) => {
    const scale = canvas.width / canvas.clientWidth;
    const at = [event.offsetX * scale - left, event.offsetY * scale].map((offset) => Math.floor(offset / cell));
    const pair = byPlace.get(at.join(' '));
    canvas.title = pair ? `${pair.fromName} → ${pair.toName}: ${health(pair)}` : '';
  });
  return canvas;
}

const health = (pair) =>
  `${millis(pair.rtt_us)}, ${pair.loss_permille / 10} % lost${pair.cut_off ? ', containers cut off' : ''}`;

// Views: what each is called, wants to know, and shows

const eventRows = (count) => events.slice(0, count).map((event) => [
  new Date(event.at_us / 1000).toLocaleString(), named(event.host), event.kind,
  [event.network, event.name].filter(Boolean).join(' / '),
  event.repeated ? `${event.what} (${event.repeated.times} times)` : event.what, event.by,
]);
const EVENTS = ['Time', 'Host', 'Kind', 'Name', 'What happened', 'By'];

const views = {
  Overview: {
    wants: ['status', 'members', 'services', 'endpoints', 'usage', 'links', 'spread', 'events'],
    show() {
      const members = (last.members ?? []).filter((member) => member.state !== 'left');
      const failed = members.filter((member) => member.state !== 'alive').length;
      const endpoints = last.endpoints?.endpoints ?? [];
      const troubled = endpoints.filter((it) => it.state.state !== 'ready' || it.degraded?.length).length;
      const services = last.services ?? [];
      const unserved = services.filter((service) => service.backends?.ready === 0).length;
      const full = (last.usage?.spaces ?? []).filter((space) => space.percent >= 90).length;
      const cut = pairs().filter((pair) => pair.cut_off).length;
      const tile = (view, count, name, bad, what) => make('li', {}, make('a', { href: `#${view}` },
        make('strong', {}, count), name, make('br'), said(bad ? `${bad} ${what}` : 'all well', bad ? 'bad' : 'good')));
      return [
        make('ul', { className: 'tiles' },
          tile('Hosts', members.length, 'hosts', failed, 'not alive'),
          tile('Networks', endpoints.length, 'endpoints', troubled, 'not ready'),
          tile('Services', services.length, 'services', unserved, 'without backends'),
          tile('Networks', (last.usage?.spaces ?? []).length, 'address ranges', full, 'nearly full'),
          tile('Hosts', pairs().length, 'paths', cut, 'lose packets')),
        ...(last.status?.warnings ?? []).map((warning) => make('p', { className: 'bad' }, warning)),
        make('h2', {}, 'How fast a write spreads'), spread(),
        make('h2', {}, 'Latest events'), table('Events', EVENTS, eventRows(12)),
      ];
    },
  },
  Hosts: {
    wants: ['members', 'links', 'endpoints'],
    show() {
      const all = pairs();
      const counts = Map.groupBy(last.endpoints?.endpoints ?? [], (it) => it.host.id);
      const isFine = (member) => member.state === 'alive';
      const members = (last.members ?? []).toSorted((one, other) => isFine(one) - isFine(other) || byName(one, other));
      const rows = members.map((member) => [
        named(member), said(member.state, looks[member.state]), member.route ?? member.address,
        counts.get(member.id)?.length ?? 0, member.is_self ? 'this host' : millis(member.rtt_us),
      ]);
      const worst = all.toSorted((one, other) =>
        other.cut_off - one.cut_off || other.loss_permille - one.loss_permille || (other.rtt_us ?? 0) - (one.rtt_us ?? 0));
      return [
        make('h2', {}, 'Paths between hosts'),
        make('p', { className: 'faint' }, 'From the host of a row to that of a column: the stronger, the slower; red loses packets.'),
        matrix(all),
        table('The worst paths', ['From', 'To', '>Round trip', '>Lost', 'Containers'], worst.slice(0, 10).map((pair) => [
          pair.fromName, pair.toName, millis(pair.rtt_us), `${pair.loss_permille / 10} %`,
          pair.cut_off ? said('cut off: netdbctl doctor', 'bad') : said('reachable', 'good'),
        ])),
        make('h2', {}, 'Hosts'),
        table('Hosts', ['Name', 'State', 'Address', '>Endpoints', '>Round trip'], rows),
      ];
    },
  },
  Networks: {
    wants: ['networks', 'usage', 'endpoints'],
    show() {
      const spaces = Map.groupBy(last.usage?.spaces ?? [], (space) => space.network_id);
      const works = (it) => it.state.state === 'ready' && !it.degraded?.length;
      const endpoints = (last.endpoints?.endpoints ?? []).toSorted((one, other) => works(one) - works(other));
      const counts = Map.groupBy(endpoints, (it) => it.network);
      const rows = (last.networks ?? []).map((network) => {
        const subnets = (spaces.get(network.id) ?? []).map((space) => make('div', {},
          `${space.space} `, make('meter', { max: 100, high: 90, value: space.percent, title: `${space.percent} %` }),
          ` ${space.used} of ${space.size} used`));
        return [network.name, network.driver, subnets.length ? make('div', {}, subnets) : '–', counts.get(network.id)?.length ?? 0];
      });
      return [
        table('Networks', ['Name', 'Driver', 'Addresses', '>Endpoints'], rows),
        make('h2', {}, 'Endpoints'),
        table('Endpoints', ['Network', 'Name', 'Host', 'Addresses', 'Service', 'State'], endpoints.map((it) => [
          it.network_name, it.name, named(it.host), it.addresses.join(' '), it.backend?.service, stateOf(it),
        ])),
      ];
    },
  },
  Services: {
    wants: ['services', 'endpoints', 'flows'],
    show() {
      const serving = (last.endpoints?.endpoints ?? []).filter((it) => it.backend);
      const rows = (last.services ?? []).map((service) => [
        service.name, service.network_name, service.vips.join(' ') || '–',
        service.ports.map(portText).join(' '),
        service.backends ? `${service.backends.ready} of ${service.backends.all}` : '–', stateOf(service),
      ]);
      const { flows = [], uncounted = [] } = last.flows ?? {};
      const most = Math.max(1, ...flows.map((flow) => flow.bytes_per_s));
      return [
        table('Services', ['Name', 'Network', 'Address', 'Ports', '>Backends ready', 'State'], rows),
        make('h2', {}, 'Backends'),
        table('Backends', ['Service', 'Name', 'Host', 'Addresses', 'Health', 'State'], serving.map((it) => [
          it.backend.service, it.name, named(it.host), it.addresses.join(' '),
          said(it.backend.health, looks[it.backend.health]), stateOf(it),
        ])),
        make('h2', {}, 'Who talks to whom'),
        ...uncounted.map(({ host, why }) => make('p', { className: 'doubtful' }, `${named(host)}: ${why}`)),
        table('Pairs with traffic', ['Network', 'From', 'To', 'Traffic', '>Connections'], flows.map((flow) => [
          flow.network, flow.from, flow.to,
          make('span', {}, make('meter', { max: most, value: flow.bytes_per_s }), ` ${bytes(flow.bytes_per_s)}`),
          `${(flow.opened_per_1000_s / 1000).toFixed(1)} /s`,
        ])),
      ];
    },
  },
  Timeline: {
    wants: ['events'],
    show: () => [table('Events of the last day', EVENTS, eventRows(events.length))],
  },
};

let current = views.Overview;
let name = 'Overview';

function show() {
  const focused = document.activeElement?.closest?.('main a')?.getAttribute('href');
  const silent = new Map(['endpoints', 'links', 'flows'].filter((key) => current.wants.includes(key))
    .flatMap((key) => last[key]?.silent ?? []).map((who) => [who.id, named(who)]));
  const missing = silent.size ? [make('p', { className: 'doubtful' }, `No answer from ${[...silent.values()].join(', ')}: down, or of an older release`)] : [];
  byId('view').replaceChildren(...missing, ...current.show());
  if (focused) byId('view').querySelector(`a[href="${CSS.escape(focused)}"]`)?.focus();
}

function choose(wanted) {
  name = wanted in views ? wanted : 'Overview';
  current = views[name];
  for (const link of byId('views').children) {
    if (link.textContent === name) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  document.title = `${name} – netnode`;
  show();
  refresh();
}

let round = 0;
async function refresh() {
  round += 1;
  const mine = round;
  const begun = performance.now();
  const wanted = new Set(['status', ...current.wants.filter((key) => key in paths)]);
  const answers = await Promise.allSettled([...wanted].map(async (key) => { last[key] = await get(paths[key]); }));
  if (mine !== round) return;
  const failed = answers.find((answer) => answer.status === 'rejected');
  byId('trouble').hidden = !failed;
  byId('trouble').textContent = failed ? failed.reason.message : '';
  byId('host').textContent = last.status?.name ?? byId('host').textContent;
  show();
  // A large cluster takes a while to answer, and has other things to do.
  const pause = Math.max(2000, 5 * (performance.now() - begun));
  setTimeout(() => { if (mine === round) refresh(); }, pause);
}

byId('views').append(...Object.keys(views).map((view) => make('a', { href: `#${view}` }, view)));
addEventListener('hashchange', () => {
  // Somebody pasted a new link.
  if (/^#[0-9a-f]{32}$/.test(location.hash)) location.reload();
  else { choose(location.hash.slice(1)); byId('view').focus(); }
});
filter.addEventListener('input', show);
choose(location.hash.slice(1));
(async () => {
  for (;;) {
    // `refresh` says what is wrong; a stream that ended is opened again.
    await follow().catch(() => {});
    events.length = 0;
    await new Promise((resolve) => setTimeout(resolve, 5000));
  }
})();
