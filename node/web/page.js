// The dashboard. It only reads. All text is set as text, never as markup. The commands that it offers come from its own host, or
// from `commandLine`, which accepts only names.

const MOST = { cards: 24, pills: 14, tiles: 600, talkers: 12, chips: 12, services: 20, policies: 8, denials: 3, backends: 4, events: 10, kept: 500, ways: 12 };
const byId = (id) => document.getElementById(id);

// The view is in the fragment: `#host=a&q=web`. A link may begin with the secret, which is taken out of the address bar.

let secret = sessionStorage.getItem('secret') ?? '';
let isRefused = false;
let view;

function readView() {
  const [, given, rest] = location.hash.match(/^#?(?:([0-9a-f]{32})(?:&|$))?(.*)/s);
  if (given) {
    sessionStorage.setItem('secret', (secret = given));
    history.replaceState(null, '', `#${rest}`);
  }
  view = Object.fromEntries(new URLSearchParams(rest));
}
// A tab whose secret is missing or has expired asks the other tabs, and takes the first secret that netnode accepts.
const tabs = new BroadcastChannel('secret');
tabs.onmessage = async ({ data }) => {
  if (secret && !data) tabs.postMessage(secret);
  if (!isRefused || !data || data === secret) return;
  if (!await request('/v1/networks', data).then(({ ok }) => ok, () => false)) return;
  sessionStorage.setItem('secret', data);
  location.reload();
};
const linkTo = (subject) => `#${new URLSearchParams({ ...subject, ...(view.q && { q: view.q }) })}`;

const request = (path, token) => fetch(path, { headers: { Authorization: `Bearer ${token}` }, signal: AbortSignal.timeout(60_000) })
  .catch((cause) => { throw Object.assign(new Error(cause.message, { cause }), { name: 'Unreachable' }); });

async function get(path) {
  const answer = await request(path, secret);
  const body = await answer.json();
  if (!answer.ok) throw Object.assign(new Error(body.error?.message ?? answer.statusText), { status: answer.status });
  return body;
}

// Elements and words

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) if (value || value === 0) element.setAttribute(name, value);
  element.append(...children.flat(Infinity).filter((child) => child || child === 0));
  return element;
}
const make = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);
const draw = (tag, attributes, ...children) => fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
const said = (text, tone) => make('span', { class: `said ${tone}` }, text);
// A line doesn't break at the hyphen of a name.
const whole = (text) => text.split(/(\S+-\S+)/).map((part, place) => (place % 2 ? make('span', { class: 'whole' }, part) : part));
// Findings mark commands with backticks.
const prose = (text) => text.split('`').map((part, place) => (place % 2 ? make('code', {}, part) : whole(part)));
const faint = (text) => make('p', { class: 'faint' }, text);
const isChosen = (subject) => Object.entries(subject).every(([key, value]) => view[key] === value);
const link = (subject, attributes, ...children) => make('a', { href: linkTo(subject), ...attributes }, children);
const choice = (subject, attributes, ...children) => link(subject, { 'aria-current': isChosen(subject) && 'true', ...attributes }, children);

const focusable = (within) => [...within.querySelectorAll('a, button, summary, [tabindex]')];
const keyOf = (element) => element.getAttribute('href') ?? element.dataset.copy ?? element.tagName;

// Replaces what an element shows only if that has changed, and keeps the focus where it was.
function show(id, ...children) {
  const [old, fresh] = [byId(id), make('div', {}, children)];
  if (old.shown === fresh.innerHTML) return;
  old.shown = fresh.innerHTML;
  const focused = old.contains(document.activeElement) && keyOf(document.activeElement);
  old.replaceChildren(...fresh.childNodes);
  if (focused) focusable(old).find((element) => keyOf(element) === focused)?.focus({ preventScroll: true });
}

const collator = new Intl.Collator('en', { numeric: true });
const byName = (one, other) => collator.compare(one.name, other.name);
const count = (number, noun) => `${number.toLocaleString('en')} ${noun}${number === 1 ? '' : 's'}`;
const sum = (all, of) => all.reduce((total, one) => total + of(one), 0);
const millis = (us) => (us ? `${Number((us / 1000).toPrecision(2))} ms` : '');
const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

function listed(names, noun) {
  if (names.length > 3) return count(names.length, noun);
  return new Intl.ListFormat('en-GB').format(names);
}

function rate(bytes) {
  const unit = Math.min(3, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${Number((bytes / 1000 ** unit).toPrecision(2))} ${['B', 'kB', 'MB', 'GB'][unit]}/s`;
}

function ago(us) {
  const seconds = (Date.now() + cluster.skew - us / 1000) / 1000;
  const words = seconds < 45 ? 'just now' : seconds < 3570 ? `${Math.round(seconds / 60)} min ago` : `${Math.round(seconds / 3600)} h ago`;
  const at = new Date(us / 1000);
  return make('time', { datetime: at.toJSON(), title: at.toLocaleString() }, words);
}

// Returns a shell command, or null if an argument is more than a name, an address or a port. A container chooses the domain
// names that it looks up, and other hosts supply the rest.
function commandLine(start, ...args) {
  if (!args.every((it) => /^[\w@[][\w.@:/[\]-]*$/.test(it))) return null;
  return [start, ...args.map((it) => (/[[\]]/.test(it) ? `'${it}'` : it))].join(' ');
}
const commandBlock = (label, command) => command && make('div', { class: 'command' },
  make('span', {}, label), make('code', {}, command), make('button', { type: 'button', 'data-copy': command, 'aria-label': `Copy ${command}` }, 'Copy'));

function copy(text, button) {
  const label = button.textContent;
  navigator.clipboard.writeText(text).then(() => {
    button.textContent = 'Copied';
    setTimeout(() => { button.textContent = label.replace('Copied', 'Copy'); }, 1500);
  }, () => prompt('Copy this:', text));
}

// The cluster. `/overview` sends endpoints and events only where they have changed.

const cluster = { version: 0, skew: 0, hosts: [], endpoints: new Map(), events: [], networks: [], services: [], flows: [], policies: [], denials: [], problems: [], closed: [], diagnoses: {}, placed: [] };
const hostOf = (id) => cluster.byId.get(id) ?? { id, name: id.slice(0, 8) };
const colour = (network) => `c${Math.min(7, cluster.colours.get(network) ?? 7)}`;
const dot = (network) => make('i', { class: `dot ${colour(network)}`, title: network });

// netnode's own networks, and the endpoints of hosts on them, are not the user's.
const isInternal = (network) => network === 'ingress' || network === 'netnode_gwbridge';

// A host's own endpoint on a user's network is not a container. It is shown as `@HOST`.
const storedName = (host) => `host-${host.id.slice(0, 8)}`;
const shownName = (text) => text.replace(/^[^:]+/, (name) => cluster.hostNames.get(name) ?? name);

// A host without netnode counts as failed, but its containers still run.
const isDown = (host) => host.is_shut_down || (host.state === 'failed' && !host.lacks_daemon);
// The states of a placed service on one host
const isFailing = ({ severity }) => severity === 'fault' || severity === 'shut_down';
const isIdle = ({ state }) => state === 'finished' || state === 'disabled';
const FILES = { behind: 'older files', different: 'different files' };
// The tables in which `netdbctl compose` keeps its records
const isBookkeeping = ({ kind, name }) => kind === 'table' && /^(compose-|service-decisions$)/.test(name);

function learn(overview, allNetworks, services) {
  const networks = allNetworks.filter(({ name }) => !isInternal(name));
  const isAnew = overview.version < cluster.version;
  const events = [...overview.events, ...(isAnew ? [] : cluster.events)];
  Object.assign(cluster, overview, { skew: overview.now_us / 1000 - Date.now() });
  cluster.events = events.filter((it) => !isBookkeeping(it) && !isInternal(it.kind === 'network' ? it.name : it.network))
    .sort((one, other) => other.at_us - one.at_us).slice(0, MOST.kept);
  const namesakes = Map.groupBy(cluster.hosts, ({ name }) => name);
  for (const host of cluster.hosts) if (namesakes.get(host.name).length > 1) host.name += ` (${host.id.slice(0, 8)})`;
  cluster.hosts.sort(byName);
  cluster.byId = new Map(cluster.hosts.map((host) => [host.id, host]));
  cluster.hostNames = new Map(cluster.hosts.map((host) => [storedName(host), `@${host.name}`]));
  cluster.endpoints = new Map(cluster.hosts.map((host) => [host.id, host.endpoints?.filter(({ network }) => !isInternal(network)) ?? cluster.endpoints.get(host.id) ?? []]));
  // What has been moved off a dead host is not there any more.
  const living = new Set(cluster.hosts.filter(({ state }) => state !== 'failed').flatMap(({ id }) => cluster.endpoints.get(id).map((it) => it.id)));
  const named = new Map(services.map((it) => [`${it.network_name} ${it.name}`, it]));
  const serviceOf = ({ network, service }) => named.get(`${network} ${service}`);
  for (const host of cluster.hosts) {
    const own = cluster.endpoints.get(host.id).filter(({ id }) => host.state !== 'failed' || !living.has(id))
      .filter(({ name, netns }) => name !== storedName(host) || !['host', ''].includes(netns));
    host.containers = [...Map.groupBy(own, ({ name, netns }) => `${name} ${netns}`).values()].map((endpoints) => ({
      name: endpoints[0].name, endpoints, host, fault: !host.is_shut_down && endpoints.find(({ fault }) => fault)?.fault,
      terms: containerTerms(host, endpoints, serviceOf),
    })).sort(byName);
  }
  const endpoints = cluster.hosts.flatMap((host) => host.containers.flatMap((container) => container.endpoints.map((it) => ({ ...it, host }))));
  const local = new Set(endpoints.map(({ network }) => network)).difference(new Set(networks.map(({ name }) => name)));
  cluster.networks = [...networks.toSorted((one, other) => one.created_us - other.created_us), ...[...local].map((name) => ({ name, driver: 'local to its host' }))];
  cluster.colours = new Map(cluster.networks.map(({ name }, place) => [name, place]));
  const ofService = Map.groupBy(endpoints, (it) => `${it.network} ${it.service}`);
  cluster.blocked = new Set(cluster.problems.filter((it) => it.blocks).flatMap((it) => it.hosts));
  const isClosed = ({ name, host }) => cluster.closed.some((it) => it.host === host.id && it.what === name);
  const placedAs = Map.groupBy(cluster.placed, (it) => `${it.project}_${it.service}`.toLowerCase());
  // A job, a service in host mode and a service after `down` exist only in the placement.
  const onlyPlaced = [...new Set(placedAs.keys()).difference(new Set(services.map(({ name }) => name)))].map((name) => ({ name, vips: [], ports: [], state: {} }));
  cluster.services = [...services, ...onlyPlaced].map((service) => {
    const known = ofService.get(`${service.network_name} ${service.name}`) ?? [];
    // The last report of a host that was shut down is out of date, and the tables count its backends until it has failed.
    const reported = known.filter(({ host }) => !host.is_shut_down);
    const gone = known.filter(({ host }) => host.is_shut_down && host.state !== 'failed').length;
    const serving = reported.filter((it) => it.serves && it.host.state !== 'failed');
    // The tables also count backends on hosts that give no report.
    const all = Math.max(reported.length, (service.backends?.all ?? 0) - gone);
    const ready = gone ? Math.max(serving.length, (service.backends?.ready ?? 0) - gone) : service.backends?.ready ?? serving.length;
    const troubleOf = (it) => {
      if (isDown(it.host)) return 'host down';
      if (it.fault) return 'no network';
      if (!it.serves) return 'not ready';
      if (cluster.blocked.has(it.host.id)) return 'unreachable';
      return isClosed(it) ? 'not listening' : '';
    };
    const backends = reported.map((it) => ({ ...it, trouble: troubleOf(it) })).sort((one, other) => Boolean(other.trouble) - Boolean(one.trouble) || byName(one, other));
    const blocked = backends.filter((it) => it.serves && it.trouble && it.host.state !== 'failed').length;
    const placed = placedAs.get(service.name) ?? [];
    // The placement explains why no backend is ready, unless the service runs.
    const isExplained = !ready && placed.length > 0 && (!service.network_name || placed.every((it) => isFailing(it) || isIdle(it)));
    return { ...service, reported: backends, all, ready, blocked, placed, isExplained, terms: serviceTerms(service, placed) };
  }).sort(byName);
  const boxes = new Map(cluster.hosts.flatMap((host) => host.containers.flatMap(boxesOf)));
  const boxOf = (network, name) => boxes.get(`${network} ${name}`) ?? `${network} ${shownName(name)}`;
  // Addresses and domain names share one box. Denied destinations are kept apart from the clients of published ports.
  const endOf = (network, name) => (boxes.has(`${network} ${name}`) || cluster.hostNames.has(name) ? name : 'elsewhere');
  const denied = cluster.denials.map(({ network, direction, client, server }) => ({
    network, from: endOf(network, client), to: direction === 'egress' ? 'outside world' : endOf(network, server), bytes_per_s: 0, opened_per_1000_s: 0, isDenied: true,
  }));
  cluster.flows = [...cluster.flows.filter(({ network }) => !isInternal(network)), ...denied].map((flow) => ({ ...flow, ends: [flow.from, flow.to], from: boxOf(flow.network, flow.from), to: boxOf(flow.network, flow.to) }));
}

// A box in the graph is `NETWORK NAME`, so two stacks may use one name. On all its networks a container has one box, that of its service.
function boxesOf({ name, endpoints }) {
  const all = endpoints.toSorted((one, other) => collator.compare(one.network, other.network));
  return all.map((it) => {
    const home = all.find(({ service }) => service && service === (it.service ?? service)) ?? all[0];
    return [`${it.network} ${it.service ?? name}`, `${home.network} ${home.service ?? name}`];
  });
}
const partsOf = (box) => box.split(/ (.*)/s);

// What a click or the filter leaves of it

const words = () => (view.q ?? '').toLowerCase().split(/\s+/).filter(Boolean);
const includesWords = (text) => words().every((word) => text.toLowerCase().includes(word));
const isContainer = (it, name, network) => it.name === name && (!network || it.endpoints.some((on) => on.network === network));
const isNarrowed = () => Boolean(view.q || view.host || view.service || view.network);

// The terms by which the filter finds something. `ports` are ranges, each `[first, last, protocol]`.
function termsOf({ names, addresses = [], ids = [], ports = [] }) {
  const lower = (all) => all.filter(Boolean).map((it) => it.toLowerCase());
  return { text: lower([...names, ...addresses]).join(' '), addresses: lower(addresses).map(bareAddress), ids, ports };
}
// Removes a prefix length, or the port of a host's address.
const bareAddress = (text) => text.replace(/\/\d+$/, '').replace(/^(?:\[(.*)\]|([\d.]+)):\d+$/, '$1$2');
const isDockerId = (alias) => /^[0-9a-f]{12}$/.test(alias);
const aliasesOf = (service) => service.labels?.['netnode.aliases']?.split(',') ?? [];
const rangeOf = ({ published, count: ports, protocol }) => [published, published + (ports ?? 1) - 1, protocol];
const serviceTerms = (it, placed) =>
  termsOf({ names: [it.network_name, it.name, ...aliasesOf(it), ...placed.map(({ host }) => host)], addresses: it.vips, ports: it.ports.map(rangeOf) });
const hostTerms = ({ name, address }) => termsOf({ names: [name], addresses: [address] });

function containerTerms(host, endpoints, serviceOf) {
  const [aliases, services] = [endpoints.flatMap((it) => it.aliases ?? []), endpoints.map(serviceOf).filter(Boolean)];
  const mappings = endpoints.flatMap((it) => it.published).map((it) => it.match(/(\d+)(?:-(\d+))?:[\d-]+\/(\w+)$/)).filter(Boolean);
  return termsOf({
    names: [host.name, ...endpoints.flatMap((it) => [it.name, it.network, it.service]), ...aliases.filter((it) => !isDockerId(it)), ...services.flatMap(aliasesOf)],
    addresses: [host.address, ...endpoints.flatMap((it) => it.addresses)],
    ids: [...aliases.filter(isDockerId), ...endpoints.map(({ id }) => id.slice(0, 12))],
    ports: [...mappings.map(([, first, last, protocol]) => [Number(first), Number(last ?? first), protocol]), ...services.flatMap((it) => it.ports.map(rangeOf))],
  });
}

// Returns a test for whether terms match every word of the filter.
function searchTest() {
  const tests = words().map((word) => {
    // A whole address must not find the longer addresses that begin with it.
    const isKnown = () => cluster.hosts.some((host) => host.containers.some((it) => it.terms.addresses.includes(word)));
    if (/^\d+(\.\d+){3}$/.test(word) || (word.includes(':') && isKnown())) return (terms) => terms.addresses.includes(word);
    const [, port, protocol] = word.match(/^:?(\d+)(?:\/(\w+))?$/) ?? [];
    // As in `netdbctl`, an ID needs four digits. Only the first twelve are known.
    const id = /^[0-9a-f]{4,64}$/.test(word) && word.slice(0, 12);
    return (terms) => terms.text.includes(word) || (id && terms.ids.some((it) => it.startsWith(id)))
      || terms.ports.some(([first, last, own]) => first <= Number(port) && Number(port) <= last && own === (protocol ?? own));
  });
  return (terms) => tests.every((test) => test(terms));
}

function narrow() {
  const isFound = searchTest();
  const isOn = (it) => (!view.network || it.network === view.network) && (!view.service || it.service === view.service);
  const fits = (it) => (!view.container || it.name === view.container) && it.endpoints.some(isOn) && isFound(it.terms);
  const hosts = cluster.hosts.filter((host) => !view.host || host.name === view.host)
    .map((host) => ({ ...host, containers: isNarrowed() ? host.containers.filter(fits) : host.containers }))
    .filter((host) => host.containers.length || (!view.network && !view.service && isFound(hostTerms(host))));
  const endpoints = isNarrowed() ? hosts.flatMap((host) => host.containers.flatMap((it) => it.endpoints.filter(isOn))) : [];
  const names = new Set(endpoints.flatMap((it) => [`${it.network} ${it.name}`, `${it.network} ${it.service}`]));
  const has = (network, name) => !isNarrowed() || names.has(`${network} ${name}`);
  const isPlacedHere = (it) => !view.container && hostOf(it.host_id).name === view.host;
  const isNamed = ({ network_name: network, name, terms, placed }) => (!view.host || placed.some(isPlacedHere)) && isOn({ network, service: name }) && isFound(terms);
  // An end of a denied connection may be an address, a domain name or a container that has exited.
  const namesDenial = ({ network, client, server, port }) => !view.host && !view.service && isOn({ network })
    && isFound(termsOf({ names: [network, shownName(client), shownName(server), port], addresses: [client, server] }));
  return {
    hosts, has,
    denials: cluster.denials.filter((it) => has(it.network, it.client) || has(it.network, it.server) || namesDenial(it)),
    services: cluster.services.filter((service) => has(service.network_name, service.name) || isNamed(service)),
    flows: cluster.flows.filter((flow) => flow.ends.some((name) => has(flow.network, name)) || [flow.from, flow.to].some((box) => has(...partsOf(box)))),
  };
}

// The verdict

// For each cause of `netdbctl doctor`: the headline, and the words on the card of a host.
const CAUSES = {
  conntrack: ['The conntrack table is full on %', 'conntrack table full'],
  address: ['A wrong address is advertised by %', 'wrong address'],
  copy: ['Duplicate host names, addresses or keys were detected by %', 'duplicate host'],
  setting: ['A setting needs attention on %', 'setting problem'],
  firewall: ['The firewall of % blocks traffic', 'firewall blocks traffic'],
  wireguard: ['WireGuard has a problem on %', 'WireGuard problem'],
  blocked: ['Packets are being lost to or from %', 'packet loss'],
  'cut-off': ['No other host is reachable from %', 'cut off'],
  mtu: ['Large packets are being lost to or from %', 'loses large packets'],
  checksums: ['Packets have wrong checksums on %', 'wrong checksums'],
  routes: ['Routes need attention on %', 'routing problem'],
  network: ['A network has a problem on %', 'network problem'],
  kernel: ['The kernel lacks a feature on %', 'kernel feature missing'],
  endpoint: ['Containers have no network on %', 'containers without network'],
  port: ['A published port doesn’t work on %', 'port problem'],
  container: ['Containers or services need attention on %', 'container problem'],
  disk: ['The disk is full, read-only or failing on %', 'disk problem'],
  clock: ['The clock is wrong on %', 'wrong clock'],
  keys: ['Keys or evictions need attention, according to %', 'key problem'],
  down: ['% $ down', 'down'],
};
const namesOf = (ids) => ids.map((id) => hostOf(id).name).sort(collator.compare);

const isSilent = (host) => !host.is_shut_down && !host.lacks_daemon && (host.is_silent || host.state === 'suspect' || host.state === 'restarting');

function titled(problem) {
  // Problems of placed services come with a title.
  if (problem.title) return { ...problem, isEffect: problem.is_effect };
  const names = namesOf(problem.hosts);
  const hosts = !names.length ? 'another host' : names.length > 3 ? count(names.length, 'host') : `${names.length > 1 ? 'hosts' : 'host'} ${listed(names)}`;
  const isOutage = problem.cause === 'down';
  const form = isOutage && !problem.is_fault ? 'Only a minority of the hosts is up' : CAUSES[problem.cause]?.[0] ?? 'There is a problem on %';
  const lost = count(sum(problem.hosts, (id) => hostOf(id).containers?.length ?? 0), 'container');
  const what = `${lost} affected. Check that ${names.length > 1 ? 'these machines are' : 'the machine is'} on and connected, and that netnode is running.`;
  const title = capital(form.replace('$', names.length > 1 ? 'are' : 'is').replace('%', () => hosts));
  return { ...problem, title, lines: isOutage && problem.is_fault ? [{ what }] : problem.lines };
}

const titleOf = (start, noun) => (subjects) => `${start} ${listed(subjects.map(({ name }) => name), noun)}`;
const hasReport = (host) => host.state === 'alive' && !host.is_silent;

// The faults that the page finds itself. Each has its subjects, their title, and a test for whether a subject has recovered.
const OWN_FAULTS = {
  stopped: { all: () => cluster.hosts, has: (it) => it.lacks_daemon, isOver: hasReport, title: titleOf('netnode is not running on', 'host') },
  unserved: { all: () => cluster.services, has: (it) => it.all && !it.ready && !it.isExplained, isOver: (it) => it.ready > 0, title: titleOf('No backend is ready for', 'service') },
  clashing: { all: () => cluster.services, has: (it) => it.state.state === 'conflict', isOver: () => true, title: titleOf('A conflict affects', 'service') },
  placed: {
    all: () => cluster.placed.map((it) => ({ ...it, id: `${it.project} ${it.service} ${it.host_id}`, name: `${it.service} on ${it.host}` })),
    has: isFailing, isOver: (it) => it.severity === 'ok', title: (all) => `${titleOf('', 'service')(all).trim()} ${all.length > 1 ? 'don’t' : 'doesn’t'} work`,
  },
};

function problems() {
  const all = cluster.problems.map(titled);
  const add = (subjects, title, rest) => subjects.length && all.push({ title: title(subjects), lines: [], commands: [], ...rest });
  const [stopped, unserved, clashing] = ['stopped', 'unserved', 'clashing'].map((kind) => OWN_FAULTS[kind].all().filter(OWN_FAULTS[kind].has));
  add(stopped, OWN_FAULTS.stopped.title, { is_fault: true, commands: [{ command: 'systemctl restart netnode', hosts: stopped.map(({ id }) => id) }] });
  const commands = [{ command: 'netdbctl service ls', hosts: [] }];
  const isEffect = unserved.every(({ reported }) => reported.length && reported.every(({ host }) => isDown(host)));
  add(unserved, OWN_FAULTS.unserved.title, { is_fault: true, isEffect, ...(isEffect ? { lines: [{ what: 'all backends are on hosts that are down' }] } : { commands }) });
  add(clashing, OWN_FAULTS.clashing.title, { is_fault: true, commands, lines: clashing.slice(0, 3).map(({ state }) => ({ what: state.why })) });
  add(cluster.services.filter((it) => !it.all && !it.isExplained), titleOf('There is no backend for', 'service'), { commands });
  const clients = [...new Set(cluster.denials.map(({ client }) => shownName(client)))].map((name) => ({ name }));
  add(clients, titleOf('Policies have denied connections from', 'client'), { lines: [{ what: 'see “Denied traffic” below for the next steps' }] });
  add(cluster.hosts.filter(isSilent), titleOf('No report from', 'host'), { lines: [{ what: 'netnode on that host is stopped or is unreachable from this host' }] });
  return all;
}

function problemBlock({ title, is_fault: isFault, lines, commands }, isHeadline) {
  return make('div', { class: `problem ${isFault ? 'bad' : 'doubtful'}` },
    !isHeadline && make('strong', {}, whole(title)),
    lines.map(({ host, what }) => make('p', {}, host && make('span', { class: 'faint' }, `${hostOf(host).name} reports: `), prose(host ? what : capital(what)))),
    commands.map(({ command, hosts }) => commandBlock(
      `Run on ${hosts.length > 3 ? `${namesOf(hosts).slice(0, 3).join(', ')} and ${hosts.length - 3} more` : listed(namesOf(hosts)) || 'any host'}:`, command)));
}

function headline(tone, sign, text) {
  byId('verdict').className = tone;
  show('headline', make('span', { 'aria-hidden': 'true' }, `${sign} `), whole(text));
  document.title = `${sign} ${text} – netnode`;
}

function showVerdict() {
  const all = problems();
  const [faults, warnings] = [all.filter((it) => it.is_fault), all.filter((it) => !it.is_fault)];
  const isUnsure = cluster.hosts.some(isSilent);
  const off = cluster.hosts.filter((host) => host.is_shut_down).map(({ name }) => name);
  const others = faults.slice(1).filter((it) => !it.isEffect).length;
  if (faults.length) headline('bad', '✕', faults[0].title + (others ? `, and ${count(others, 'more problem')}` : ''));
  else if (isUnsure) headline('doubtful', '?', warnings.at(-1).title);
  else if (cluster.is_examining) headline('waiting', '…', 'Checking the hosts');
  else if (off.length) headline('good', '✓', `All is well; ${off.length > 3 ? '' : off.length > 1 ? 'hosts ' : 'host '}${listed(off, 'host')} ${off.length > 1 ? 'are' : 'is'} shut down`);
  else headline('good', '✓', 'All is well');
  const figures = [[cluster.hosts.length, 'host'], [sum(cluster.hosts, (host) => host.containers.length), 'container'], [cluster.services.length, 'service']];
  const isOpen = byId('problems').querySelector('details')?.open;
  show('problems',
    faults.map((fault, place) => problemBlock(fault, place === 0)),
    faint(`${figures.map((figure) => count(...figure)).join(' · ')} · seen from ${hostOf(cluster.host).name}`),
    warnings.length > 0 && make('details', { open: isOpen && 'open' },
      make('summary', {}, `${count(warnings.length, 'warning')}: ${warnings[0].title}${warnings.length > 1 ? ' …' : ''}`), warnings.map((it) => problemBlock(it))));
}

// Who talks to whom: callers on the left or on top, and an arrow for both directions of a pair

function conversations(flows) {
  // Neighbour discovery and the like go to no container.
  const isChatter = (flow) => !flow.isDenied && flow.ends.includes('elsewhere') && !flow.opened_per_1000_s && flow.bytes_per_s < 500;
  const pairs = Map.groupBy(flows.filter((flow) => flow.from !== flow.to && !isChatter(flow)), (flow) => [flow.network, ...[flow.from, flow.to].sort()].join(' '));
  return [...pairs.values()].map((both) => {
    // Without new connections, the client is unknown. The line then has no direction, and this order only places its boxes.
    const [caller] = both.toSorted((one, other) => other.opened_per_1000_s - one.opened_per_1000_s || one.bytes_per_s - other.bytes_per_s);
    const denied = both.find((flow) => flow.isDenied);
    // The denied attempts are traffic too, but only an allowed connection has traffic in both directions.
    const isAnswered = new Set(both.filter((flow) => flow.bytes_per_s).map((flow) => flow.from)).size > 1;
    return { ...(denied ?? caller), isDirected: Boolean(denied || caller.opened_per_1000_s), bytes: sum(both, (flow) => flow.bytes_per_s), denial: denied && (isAnswered ? 'partly denied' : 'denied') };
  }).sort((one, other) => Boolean(other.denial) - Boolean(one.denial) || other.bytes - one.bytes);
}

// Sorts names into layers. An arrow that skips layers gets a free place in each of them, so it runs behind no box.
function layersOf(names, edges) {
  const depth = new Map(names.map((name) => [name, 0]));
  const descend = (name, path) => {
    for (const { to } of edges.filter(({ from, to }) => from === name && !path.includes(to) && depth.get(to) < path.length && path.length < 4)) {
      depth.set(to, path.length);
      descend(to, [...path, to]);
    }
  };
  for (const name of names) if (!depth.get(name)) descend(name, [name]);
  edges.forEach((edge, rank) => {
    const [first, last] = [depth.get(edge.from), depth.get(edge.to)];
    const skipped = [0, 1, 2, 3].filter((level) => (level - first) * (last - level) > 0).sort((one, other) => (one - other) * (last - first));
    for (const level of skipped) depth.set(` ${rank} ${level}`, level);
    edge.route = [edge.from, ...skipped.map((level) => ` ${rank} ${level}`), edge.to];
  });
  const layers = [0, 1, 2, 3].map((level) => [...depth.keys()].filter((name) => depth.get(name) === level)).filter((layer) => layer.length);
  // Each stands beside its callers, so that few arrows cross.
  const place = new Map();
  for (const layer of layers) {
    const beside = (name) => {
      const callers = edges.map(({ route }) => route[route.indexOf(name) - 1]).filter((caller) => place.has(caller));
      return sum(callers, (caller) => place.get(caller)) / (callers.length || 1);
    };
    layer.sort((one, other) => beside(one) - beside(other)).forEach((name, at) => place.set(name, (at + 0.5) / layer.length));
  }
  return layers;
}

function readiness({ all, ready, blocked, state, placed, isExplained }) {
  if (state.state === 'conflict') return 'in conflict';
  if (isExplained) return (placed.find(isFailing) ?? placed[0]).status;
  return blocked ? `${blocked} of ${all} unreachable` : all ? `${ready}/${all} ready` : 'no backends';
}
function toneOf({ all, ready, blocked, state, placed, isExplained }) {
  if (isExplained) return placed.some(isFailing) ? 'bad' : '';
  if (blocked || (all && !ready)) return 'bad';
  return !all || ready < 0.9 * all || placed.some(isFailing) || state.state === 'conflict' ? 'doubtful' : '';
}

function talker(box, boxes) {
  const [network, name] = partsOf(box);
  if (!network) return make('i', { class: 'passage', 'data-name': box });
  const service = cluster.services.find((it) => it.name === name && it.network_name === network);
  const containers = service ? [] : cluster.hosts.flatMap((host) => host.containers.filter((it) => isContainer(it, name, network)));
  const subject = service ? { service: name, network } : containers.length === 1 ? subjectOf(containers[0]) : { network };
  const note = service ? readiness(service) : containers.length ? `on ${listed(containers.map(({ host }) => host.name), 'host')}` : '';
  const hasNamesake = [...boxes].some((other) => other !== box && partsOf(other)[1] === name);
  const tone = service ? toneOf(service) : '';
  const hosts = (service?.reported ?? containers).map(({ host }) => host.id).join(' ');
  return choice(subject, { class: `talker ${colour(network)} ${tone}`, 'data-name': box, 'data-hosts': hosts, title: `${name}, network ${network}` },
    make('b', {}, name), hasNamesake && make('small', {}, network), make('small', { class: tone && `said ${tone}` }, note));
}

let arrows = [];
function showTalk({ flows }) {
  const [all, boxes] = [conversations(flows), new Set()];
  arrows = all.filter(({ from, to }) => {
    const added = [from, to].filter((box) => !boxes.has(box));
    if (boxes.size + added.length > MOST.talkers * (innerWidth < 700 ? 0.7 : innerWidth > 1800 ? 1.5 : 1)) return false;
    added.forEach((box) => boxes.add(box));
    return true;
  }).slice(0, 2 * MOST.talkers);
  const layers = layersOf([...boxes].sort(collator.compare), arrows);
  show('talk',
    arrows.length ? make('div', { class: 'graph' }, layers.map((layer) => make('div', { class: 'layer' }, layer.map((box) => talker(box, boxes)))))
      : faint(isNarrowed() ? 'No traffic matches the filter.' : 'No traffic between containers right now.'),
    arrows.length > 0 && (view.host || view.container) && faint('Rates are totals for each service.'),
    all.length > arrows.length && faint(`Showing the busiest ${arrows.length} of ${count(all.length, 'pair')}. Click a service or use the filter to see the rest.`),
    cluster.uncounted.length > 0 && faint(`Traffic is not measured on ${listed(namesOf(cluster.uncounted.map(({ host }) => host)), 'host')}: ${cluster.uncounted[0].what}`));
  drawArrows();
}

function drawArrows() {
  const graph = byId('talk').querySelector('.graph');
  if (!graph) return;
  const boxes = new Map([...graph.querySelectorAll('[data-name]')].map((it) => [it.dataset.name, it]));
  const isWide = getComputedStyle(graph).flexDirection === 'row';
  // Points are [along the layers, across them].
  const point = ([along, across]) => (isWide ? [along, across] : [across, along]);
  const box = (name) => {
    const it = boxes.get(name);
    const [[start, side], [length, breadth]] = [point([it.offsetLeft, it.offsetTop]), point([it.offsetWidth, it.offsetHeight])];
    return { start, end: start + length, side, breadth };
  };
  // The arrows of a box share its side, in the order of their other ends.
  const port = (name, edge, step) => {
    const next = ({ route }) => route.includes(name) && route[route.indexOf(name) + step];
    const all = arrows.filter(next).sort((one, other) => box(next(one)).side - box(next(other)).side);
    return box(name).side + (box(name).breadth * (all.indexOf(edge) + 1)) / (all.length + 1);
  };
  const [lines, labels] = [[], []];
  // Every connection between the two boxes needs a blocked tunnel.
  const isCutOff = ({ from, to }) => {
    const [here, there] = [from, to].map((name) => (boxes.get(name).dataset.hosts ?? '').split(' '));
    return here.every((one) => there.every((other) => one && other && one !== other && (cluster.blocked.has(one) || cluster.blocked.has(other))));
  };
  const isLost = (edge) => edge.denial || isCutOff(edge) || boxes.get(edge.to).classList.contains('bad');
  const failure = ({ from, to }) => (!isCutOff({ from, to }) && cluster.services.some((it) => `${it.network_name} ${it.name}` === to && it.ready > it.blocked) ? 'partly fails' : 'fails');
  const label = (edge) => edge.denial ?? (isLost(edge) ? failure(edge) : rate(edge.bytes));
  const isFree = ([x, y]) => labels.every((it) => Math.abs(it.x - x) > 62 || Math.abs(it.y - y) > 16);
  for (const edge of arrows) {
    const width = Math.max(1.5, Math.log10(edge.bytes) - 2) ** 1.25;
    const hops = edge.route.slice(1).map((name, at) => {
      const [from, to] = [box(edge.route[at]), box(name)];
      const [way, isBeside] = [to.start > from.end ? 1 : -1, to.start < from.end && from.start < to.end];
      const a = [way > 0 || isBeside ? from.end : from.start, port(edge.route[at], edge, 1)];
      const tip = [way > 0 ? to.start : to.end, port(name, edge, -1)];
      const b = [tip[0] - way * (edge.isDirected ? 6 + width : 0), tip[1]];
      return { a, b, tip, bend: isBeside ? Math.max(a[0], b[0]) + 50 : (a[0] + b[0]) / 2 };
    });
    const d = hops.map(({ a, b, bend }, at) => `${at ? 'L' : 'M'}${point(a)} C${point([bend, a[1]])} ${point([bend, b[1]])} ${point(b)}`).join(' ');
    const { a, b, tip, bend } = hops.at(-1);
    lines.push(draw('g', { class: isLost(edge) ? 'lost' : colour(edge.network) }, draw('path', { d, 'stroke-width': width }),
      edge.isDirected && draw('path', { d, class: 'moving', 'stroke-width': width }),
      edge.isDirected && draw('polygon', { points: [tip, [b[0], b[1] - 3 - width / 2], [b[0], b[1] + 3 + width / 2]].map(point).join(' ') })));
    // A label takes the first place on its curve that is free.
    const on = (t) => point([(1 - t) ** 3 * a[0] + 3 * t * (1 - t) * bend + t ** 3 * b[0], a[1] + (b[1] - a[1]) * t * t * (3 - 2 * t)]);
    const [x, y] = [0.5, 0.35, 0.65].map(on).find(isFree) ?? [];
    if (x) labels.push({ x, y, text: label(edge) });
  }
  const spoken = arrows.map((edge) => `${partsOf(edge.from)[1]} ${edge.isDirected ? 'to' : 'and'} ${partsOf(edge.to)[1]}: ${label(edge)}`).join('. ');
  graph.querySelector('svg')?.remove();
  graph.append(draw('svg', { role: 'img', 'aria-label': spoken }, lines, labels.map(({ x, y, text }) => draw('text', { x, y }, text))));
}

// Denied connections with their next steps, and policies, sorted by the number of denied connections

// A narrow screen has no column headings, so each cell carries its own.
const cell = (heading, ...children) => make('td', {}, make('span', { class: 'heading' }, `${heading}: `), children);
const table = (headings, rows) => make('table', {}, make('tr', {}, headings.map((title) => make('th', {}, title))), rows);

function policyRow({ network, subject, direction, origin, rules, denied, notes, gaps }) {
  const isInbound = direction === 'allow';
  const allowed = origin === 'isolate' ? 'only what other rules allow' : rules.map(shownName).join(', ');
  return make('tr', {},
    cell('Rules of', dot(network), ' ', subject === 'any' ? `all on ${network}` : shownName(subject)),
    cell('Denied', said(`${denied.toLocaleString('en')} ${isInbound ? 'inbound' : 'outbound'}`, denied ? 'doubtful' : '')),
    cell('Allowed', allowed, ' ', make('small', {}, `(${origin})`), each([...gaps.map((gap) => said(gap, 'bad')), ...notes.map((note) => said(note, 'doubtful'))])));
}

const isAddress = (text) => /^[\d.]+$|:/.test(text);
const restrictedEnd = ({ direction, client, server }) => (direction === 'allow' ? server : client);
const isRuleFor = (denial, { network, direction, subject }) => network === denial.network && direction === denial.direction && [restrictedEnd(denial), 'any'].includes(subject);
// In a rule, these words mean many peers, and not the container with that name.
const RULE_KEYWORDS = ['any', 'none', 'project', 'devices', 'internet', 'lan', 'host'];

function denialSteps(denial) {
  const { network, direction, port } = denial;
  const [client, server, isInbound] = [shownName(denial.client), shownName(denial.server), direction === 'allow'];
  const hasPort = /^\d+\/\w+$/.test(port);
  const withPort = (peer) => (hasPort ? `${peer.includes(':') ? `[${peer}]` : peer}:${port.replace('/tcp', '')}` : peer);
  const why = !isAddress(client) && commandLine('netdbctl why', client, withPort(server));
  const policies = cluster.policies.filter((it) => isRuleFor(denial, it));
  const rule = withPort(isInbound ? client : server);
  if (policies.some(({ rules }) => rules.map(shownName).includes(rule))) return [faint('This connection has a rule now.'), commandBlock('To check it:', why)];
  // A rule without a port would allow every port, and a first rule would deny all other connections.
  const isExact = hasPort && policies.length > 0 && ![client, server].some((it) => RULE_KEYWORDS.includes(it.toLowerCase()));
  const allow = isExact && commandLine(`netdbctl policy ${isInbound ? 'allow' : 'egress'}`, network, client, withPort(server));
  const label = allow && policies.some(({ origin }) => origin === 'label')
    && make('p', {}, 'Or add ', make('code', {}, rule), ' to the label ', make('code', {}, `netnode.${direction}`), ` of ${shownName(restrictedEnd(denial))}.`);
  return why || allow ? [commandBlock('To explain it:', why), commandBlock('To allow it:', allow), label] : commandBlock('For details:', 'netdbctl policy denied');
}

function denialRows(denial, hasSteps) {
  const { network, client, server, port, count: attempts } = denial;
  return [make('tr', {}, cell('Denied client', dot(network), ' ', shownName(client)), cell('Server', shownName(server)), cell('Port', port), cell('Attempts', attempts.toLocaleString('en'))),
    hasSteps && make('tr', { class: 'steps' }, make('td', { colspan: 4 }, denialSteps(denial)))];
}

function showPolicies({ has, hosts, denials: unsorted }) {
  // A fixed order keeps a command in its place while the user reaches for it.
  const keyOfDenial = ({ network, client, server, port }) => [network, client, server, port].join(' ');
  const denials = unsorted.slice(0, MOST.policies).sort((one, other) => collator.compare(keyOfDenial(one), keyOfDenial(other)));
  const isShown = (network) => hosts.some((host) => host.containers.some((it) => it.endpoints.some((on) => on.network === network)));
  const all = cluster.policies.filter((it) => has(it.network, it.subject) || (it.subject === 'any' && isShown(it.network)) || denials.some((denial) => isRuleFor(denial, it)));
  const withSteps = isNarrowed() ? MOST.policies : MOST.denials;
  byId('policies').parentElement.hidden = !all.length && !denials.length;
  show('policies',
    denials.length ? table(['Denied client', 'Server', 'Port', 'Attempts'], denials.map((denial, place) => denialRows(denial, place < withSteps)))
      : faint(isNarrowed() ? 'No denied connection matches the filter.' : 'No connection was denied in the last minute.'),
    denials.length > withSteps && faint('To see the next steps for another client, type its name into the filter.'),
    unsorted.length > MOST.policies && faint(prose(`And ${unsorted.length - MOST.policies} more: run \`netdbctl policy denied\`.`)),
    all.length > 0 && table(['Rules of', 'Denied', 'Allowed'], all.slice(0, MOST.policies).map(policyRow)),
    all.length > MOST.policies && faint(prose(`And ${all.length - MOST.policies} more: run \`netdbctl policy ls\`.`)));
}

// Services: those in trouble first

function backendPill({ name, host, network, trouble }) {
  return link({ container: name, host: host.name, network }, { class: `pill ${colour(network)} ${trouble ? 'bad' : ''}` },
    make('span', {}, name), make('small', {}, [host.name, trouble || (host.lacks_daemon && 'without netnode')].filter(Boolean).join(', ')));
}

const placedText = ({ status, files }) => [status, FILES[files]].filter(Boolean).join(', ');

function placedPill(it) {
  const { name } = hostOf(it.host_id);
  return link({ host: name }, { class: `pill ${isFailing(it) ? 'bad' : FILES[it.files] ? 'doubtful' : ''}` }, make('span', {}, `placed on ${it.host}`), make('small', {}, placedText(it)));
}

function serviceRow(service) {
  const { name, network_name: network, reported } = service;
  const subject = { service: name, ...(network && { network }) };
  // A backend already shows that the service runs on its host.
  const placed = service.placed.filter((it) => isFailing(it) || FILES[it.files] || !reported.some(({ host }) => host.id === it.host_id))
    .sort((one, other) => isFailing(other) - isFailing(one));
  const ports = portsOf(service);
  return make('tr', {},
    make('td', {}, dot(network), ' ', link(subject, { title: network && `network ${network}` }, name)),
    make('td', {}, ports.length ? each(ports.slice(0, MOST.backends)) : '–', ports.length > MOST.backends && faint(`and ${ports.length - MOST.backends} more`)),
    make('td', {}, said(readiness(service), toneOf(service) || 'good')),
    make('td', {}, make('div', { class: 'row' }, reported.slice(0, MOST.backends).map(backendPill),
      reported.length > MOST.backends && link(subject, { class: 'faint' }, `and ${reported.length - MOST.backends} more`),
      placed.slice(0, MOST.backends).map(placedPill))));
}

function showServices({ services }) {
  const urgency = (service) => ['bad', 'doubtful', ''].indexOf(toneOf(service));
  const all = services.toSorted((one, other) => urgency(one) - urgency(other));
  const most = innerWidth < 700 ? MOST.backends : MOST.services;
  show('services',
    all.length ? table(['Service', 'Published ports', 'State', 'Backends'], all.slice(0, most).map(serviceRow))
      : faint(isNarrowed() ? 'No services match the filter.' : 'No services.'),
    all.length > most && faint(`And ${count(all.length - most, 'more service')}${toneOf(all[most]) ? '' : ', all healthy'}: use the filter.`));
}

// What runs where: cards for a few hosts and for those in trouble, tiles for many

function trouble(host) {
  const problem = cluster.problems.find((it) => it.is_fault && !it.title && it.hosts.includes(host.id));
  if (problem) return ['bad', CAUSES[problem.cause]?.[1] ?? 'trouble'];
  if (host.lacks_daemon) return ['bad', 'netnode is not running'];
  if (host.is_shut_down) return ['doubtful', 'shut down'];
  if (host.state !== 'alive') return ['doubtful', { suspect: 'not responding', restarting: 'netnode is stopped' }[host.state] ?? host.state];
  if (host.is_silent) return ['doubtful', 'no report'];
  const placed = cluster.placed.filter((it) => it.host_id === host.id);
  const [failing, outdated] = [placed.filter(isFailing), placed.find(({ files }) => FILES[files])];
  if (failing.length) return ['bad', `${listed(failing.map(({ service }) => service), 'service')} not working`];
  return outdated ? ['doubtful', `${FILES[outdated.files]} of ${outdated.project}`] : [];
}

// The network tells apart containers with one name on one host.
function subjectOf({ name, host, endpoints }) {
  return { container: name, host: host.name, ...(host.containers.filter((it) => it.name === name).length > 1 && { network: endpoints[0].network }) };
}

// A search result shows the address that was searched for, or else its first address.
function shownAddress({ endpoints }) {
  const all = endpoints.flatMap((it) => it.addresses.map(bareAddress));
  return all.find((it) => words().some((word) => /[.:]/.test(word) && it.includes(word))) ?? all[0];
}

function pill(container) {
  const [name, subject, networks] = [container.name, subjectOf(container), container.endpoints.map(({ network }) => network)];
  return choice(subject, { class: `pill ${colour(networks[0])} ${container.fault ? 'bad' : ''}`, title: container.fault },
    networks.map(dot), make('span', {}, name), view.q && make('small', {}, shownAddress(container)), container.fault && make('small', {}, container.fault.split(':')[0]));
}

function card(host, most) {
  const [tone, why] = trouble(host);
  const all = host.containers.toSorted((one, other) => Boolean(other.fault) - Boolean(one.fault));
  const total = hostOf(host.id).containers.length;
  return make('article', { class: `host ${tone ?? ''} ${isDown(host) ? 'down' : ''}` },
    make('p', {}, link({ host: host.name }, {}, host.name), make('small', {}, (all.length < total ? `${all.length} of ` : '') + count(total, 'container'))),
    why && make('p', { class: 'said' }, `${tone === 'bad' ? '✕' : '?'} ${why}`),
    make('div', { class: 'row' }, all.slice(0, most).map((it) => pill(it)),
      all.length > most && link({ host: host.name }, { class: 'faint' }, `and ${all.length - most} more`)));
}

function tile(host, fullest) {
  const [tone, why] = trouble(host);
  const parts = [...Map.groupBy(host.containers, (it) => it.endpoints[0].network)].sort(([one], [other]) => collator.compare(colour(one), colour(other)));
  const bar = parts.map(([network, all]) => {
    const part = make('i', { class: colour(network) });
    part.style.width = `${((100 * all.length) / fullest).toFixed(1)}%`;
    return part;
  });
  const title = [host.name, count(host.containers.length, 'container'), why].filter(Boolean).join(', ');
  return link({ host: host.name }, { class: `host ${tone ?? ''}`, title, 'aria-label': title },
    make('span', {}, make('b', {}, host.name), make('small', {}, host.containers.length)), make('span', { class: 'bar' }, bar));
}

function showHosts({ hosts }) {
  const isFew = hosts.length <= MOST.cards;
  const troubled = hosts.filter((host) => trouble(host).length);
  const cards = isFew ? hosts : troubled.slice(0, 6);
  const tiles = isFew ? [] : [...troubled.slice(6), ...hosts.filter((host) => !trouble(host).length)];
  const fullest = tiles.reduce((most, host) => Math.max(most, host.containers.length), 1);
  show('hosts',
    make('div', { class: 'cards' }, cards.map((host) => card(host, hosts.length === 1 ? MOST.tiles : MOST.pills))),
    make('div', { class: 'tiles' }, tiles.slice(0, MOST.tiles).map((host) => tile(host, fullest))),
    tiles.length > MOST.tiles && faint(`And ${count(tiles.length - MOST.tiles, 'more host')}: use the filter.`),
    !hosts.length && faint('Nothing matches the filter.'));
}

function showLegend() {
  const networks = cluster.networks.toSorted(byName).sort((one, other) => includesWords(other.name) - includesWords(one.name));
  show('legend', networks.length > 0 && make('span', { class: 'faint' }, 'Networks:'),
    networks.slice(0, MOST.chips).map(({ name }) => link({ network: name }, { class: `pill ${colour(name)}`, 'aria-current': view.network === name && !view.service && 'true' }, dot(name), make('span', {}, name))),
    networks.length > MOST.chips && make('span', { class: 'faint' }, `and ${networks.length - MOST.chips} more`),
    isNarrowed() && make('a', { href: '#', class: 'pill' }, '✕ Show everything'));
}

// What changed: like events within two minutes make one sentence, and what the verdict or a later event says is left out

const SAME_TIME_US = 120e6;

// A phrase has a form for one subject and a form for several.
const phrase = (one, several = one) => ({ one, several });

// The `what` of a change of membership is the member's state in the API.
const HOST_STATES = { alive: phrase(' came up'), failed: { ...phrase(' went down'), isBad: true }, left: phrase(' left the cluster'), restarting: phrase(' stopped netnode') };
// A suspicion that passes is not a change.
const PASSING_STATES = ['suspect', 'responds again'];
const joined = { ...phrase(' joined'), namesNetwork: true };
const ENDPOINT_ACTIONS = {
  attached: joined,
  moved: joined,
  detached: { ...phrase(' left'), namesNetwork: true },
  changed: phrase(' was updated', ' were updated'),
  // The reason is in the verdict while it lasts, and in `netdbctl events`.
  failed: phrase(' lost its network', ' lost their network'),
};

function phraseOf({ kind, name, action, what }) {
  if (kind === 'endpoint' && cluster.hostNames.has(name)) return null;
  const quoted = phrase(`: ${what}`);
  if (kind === 'host') return HOST_STATES[what] ?? (PASSING_STATES.includes(what) ? null : quoted);
  if (['degraded', 'refused', 'opened', 'recovered'].includes(action)) return null;
  if (kind === 'endpoint') return ENDPOINT_ACTIONS[action] ?? quoted;
  return ['created', 'removed', 'changed', 'evicted'].includes(action) ? phrase(` was ${what}`, ` were ${what}`) : quoted;
}

// These faults lie between two hosts, and also vanish when the other host goes down.
const PATH_CAUSES = ['blocked', 'mtu', 'checksums', 'wireguard'];

// Returns one entry for each fault and subject. `isOver` needs evidence of a recovery, because a fault also vanishes when its
// host stops reporting. `exists` is false once the subject has been removed.
function currentFaults() {
  const diagnosed = cluster.problems.filter((it) => it.is_fault && it.cause !== 'down' && !it.title).flatMap(({ cause, hosts }) => {
    const title = (ids) => titled({ cause, is_fault: true, hosts: ids.filter(Boolean) }).title;
    const running = cluster.hosts.filter((host) => host.state !== 'failed' && !host.is_shut_down).map(({ id }) => id);
    // Other hosts may report a fault without knowing its host.
    return (hosts.length ? hosts : ['']).map((id) => {
      const reporters = id ? [id] : running.filter((it) => cluster.diagnoses[it]?.includes(cause));
      const witnesses = !id || PATH_CAUSES.includes(cause) ? running : reporters;
      const isOver = () => witnesses.every((it) => cluster.diagnoses[it] || !cluster.byId.has(it)) && !reporters.some((it) => cluster.diagnoses[it]?.includes(cause));
      return { key: `${cause} ${id}`, kind: `${cause} ${Boolean(id)}`, subject: id, title, isOver, exists: () => !id || cluster.byId.has(id) };
    });
  });
  const own = Object.entries(OWN_FAULTS).flatMap(([kind, { all, has, isOver, title }]) => all().filter(has).map((subject) => {
    const identity = (it) => it.id ?? it.name;
    const find = () => all().find((it) => identity(it) === identity(subject));
    return { key: `${kind} ${identity(subject)}`, kind, subject, title, isOver: () => isOver(find()), exists: find };
  }));
  return new Map([...diagnosed, ...own].map((it) => [it.key, it]));
}

// No host keeps a history of faults, so the page notes those that come and go while it is open.
function noteFaults() {
  if (!cluster.faults && cluster.is_examining) return;
  const now = currentFaults();
  const before = cluster.faults ?? now;
  const note = (faults, what) => Map.groupBy(faults, ({ kind }) => kind).forEach((like) => {
    const name = like[0].title(like.map(({ subject }) => subject));
    cluster.events.unshift({ kind: 'fault', name, what, network: name, host: {}, at_us: cluster.now_us });
  });
  const vanished = [...before.values()].filter((it) => !now.has(it.key) && it.exists());
  note(vanished.filter((it) => it.isOver()), 'over');
  note([...now.values()].filter((it) => !before.has(it.key)), 'found');
  const open = [...[...now.values()].map((it) => before.get(it.key) ?? it), ...vanished.filter((it) => !it.isOver())];
  cluster.faults = new Map(open.map((it) => [it.key, it]));
}

function sentence(group) {
  const [{ kind, name, network, what, says, by, at_us: at }] = group;
  if (kind === 'fault') return make('li', {}, what === 'over' ? make('span', {}, 'Resolved: ', whole(name)) : said(whole(name), 'bad'), ago(at));
  const distinct = (of) => [...new Set(group.map(of))].sort(collator.compare);
  const [names, hosts, noun] = [distinct((it) => it.name), distinct((it) => it.host.name ?? 'a host'), kind === 'endpoint' ? 'container' : kind];
  const who = names.length > 3 ? count(names.length, noun) : [kind !== 'cluster' && `${capital(noun)}${names.length > 1 ? 's' : ''} `, make('b', {}, whole(listed(names)))];
  const does = names.length > 1 ? says.several : says.one;
  const where = kind === 'endpoint' ? `${says.namesNetwork ? ` network ${network}` : ''} on ${listed(hosts, 'host')}` : '';
  return make('li', { title: by && `by ${by}` }, make('span', { class: says.isBad && 'said bad' }, who, whole(does + where)), ago(at));
}

// A host may have been noted before its name was known.
function withNames(event) {
  const meant = event.kind === 'host' && /^[0-9a-f]{8}$/.test(event.name) && cluster.hosts.find(({ id }) => id.startsWith(event.name));
  return { ...event, name: meant?.name ?? event.name, host: cluster.byId.get(event.host.id) ?? event.host };
}

// Docker sets a container's names and service in separate steps of its start and stop.
function withoutStartSteps(events) {
  const subjectOfEvent = (it) => `${it.host.id} ${it.network} ${it.name}`;
  const starts = Map.groupBy(events.filter((it) => it.kind === 'endpoint' && ['attached', 'moved', 'detached'].includes(it.action)), subjectOfEvent);
  return events.filter((it) => it.action !== 'changed' || !starts.get(subjectOfEvent(it))?.some((start) => Math.abs(start.at_us - it.at_us) < SAME_TIME_US));
}

function sentences(isWanted, most) {
  const [groups, placed] = [[], new Map()];
  for (const event of withoutStartSteps(cluster.events).map(withNames).filter(isWanted)) {
    const says = phraseOf(event);
    const [it, subject] = [{ ...event, says, verb: says?.one }, `${event.kind} ${event.network} ${event.name}`];
    // An event never stands above a later one of its subject.
    const isLike = ([first], place) => place >= (placed.get(subject) ?? 0) && ['kind', 'verb', 'network'].every((key) => first[key] === it[key]) && first.at_us - it.at_us < SAME_TIME_US;
    const like = groups.findIndex(isLike);
    if (it.verb) placed.set(subject, like < 0 ? groups.length : like);
    if (like >= 0) groups[like].push(it);
    else if (it.verb && groups.length < most) groups.push([it]);
  }
  return groups.length ? groups.map(sentence) : make('li', { class: 'faint' }, isNarrowed() ? 'No recent changes match the filter.' : 'No changes in the last 24 hours.');
}

function showEvents({ hosts, has }) {
  const isAbout = (event) => {
    if (event.kind === 'host') return !view.service && !view.container && hosts.some(({ name }) => name === event.name);
    if (event.kind === 'service' && event.name === view.service) return true;
    const isThere = (!view.host || event.host.name === view.host) && (!view.network || [event.network, event.name].includes(view.network));
    const subject = view.container ?? view.service;
    return isThere && (has(event.network, event.name) || (subject ? event.name === subject : includesWords(`${event.name} ${event.network} ${event.host.name}`)));
  };
  show('events', sentences((event) => !isNarrowed() || isAbout(event), MOST.events));
}

// Details. `more` has what is asked only while they are open.

let more = {};
const facts = (all) => make('dl', {}, Object.entries(all).filter(([, value]) => value?.length !== 0 && value)
  .map(([name, value]) => [make('dt', {}, name), make('dd', {}, value)]));
const each = (all) => all.map((one) => make('div', {}, one));

function portText({ published, target, protocol, count: ports }) {
  const numbers = (first) => (ports ? `${first}-${first + ports - 1}` : first);
  return `${numbers(published)} → ${numbers(target)}/${protocol}`;
}

// A container's own ports, which include Docker's `ports:`, arrive as text such as `443-443:443-443/tcp`.
const mappingText = (text) => text.replace(/\b(\d+)-\1\b/g, '$1').replace(/:(?=[^:]*$)/, ' → ');
const portsOf = ({ ports, reported }) => [...new Set([...ports.map(portText), ...reported.flatMap((it) => it.published.map(mappingText))])];

function hostDetails(host) {
  const [tone = 'good', why = 'up'] = trouble(host);
  const ways = (more.for === host.id ? more.ways ?? [] : []).filter(({ to }) => cluster.byId.has(to))
    .sort((one, other) => other.cut_off - one.cut_off || other.loss_permille - one.loss_permille || (other.rtt_us ?? 0) - (one.rtt_us ?? 0));
  const way = (it) => {
    if (it.cut_off || it.way?.kind === 'none') return said('blocked', 'bad');
    return [it.way?.by ? `relayed by ${it.way.by.name}` : 'direct', it.loss_permille >= 10 && said(`, ${Math.round(it.loss_permille / 10)} % lost`, 'doubtful')];
  };
  return [facts({ State: said(why, tone), Address: host.address, Id: host.id.slice(0, 12) }),
    ways.length > 0 && [make('h3', {}, ways.length > MOST.ways ? `The worst ${MOST.ways} of ${ways.length} paths` : 'Paths to other hosts'),
      make('table', {}, ways.slice(0, MOST.ways).map((it) => make('tr', {},
        make('td', {}, link({ host: hostOf(it.to).name }, {}, hostOf(it.to).name)), make('td', {}, way(it)), make('td', {}, millis(it.rtt_us)))))],
    faint('Run netdbctl doctor on that host to check its kernel, and to find out why a path is relayed.')];
}

function containerState(host, { fault, note }) {
  if (host.is_shut_down) return said('its host is shut down', 'doubtful');
  if (isDown(host)) return said('its host is down', 'bad');
  if (host.lacks_daemon) return said('unknown, because netnode is not running on its host', 'doubtful');
  if (isSilent(host)) return said('unknown, because its host sends no report', 'doubtful');
  return said(fault ?? note ?? 'ready', fault ? 'bad' : note ? 'doubtful' : 'good');
}

function containerDetails({ host, endpoints }) {
  return [facts({ Host: link({ host: host.name }, {}, host.name) }), endpoints.map((it) => [
    make('h3', {}, dot(it.network), ` Network ${it.network}`),
    facts({
      State: containerState(host, it),
      Addresses: each(it.addresses), Aliases: it.aliases?.join(', '), Ports: each(it.published.map(mappingText)),
      Service: it.service && [link({ service: it.service, network: it.network }, {}, it.service), !it.serves && said(' gets no requests', 'doubtful')],
    })])];
}

function serviceDetails(it) {
  const own = cluster.problems.filter(({ services }) => services?.includes(it.name));
  return [facts({
    State: it.state.why ? said(it.state.why, 'bad') : said(readiness(it), toneOf(it) || 'good'),
    Network: it.network_name && link({ network: it.network_name }, {}, it.network_name), Address: each(it.vips), Ports: each(portsOf(it)),
    'Placed on': each(it.placed.map((on) => [link({ host: hostOf(on.host_id).name }, {}, on.host), `: ${placedText(on)}`])),
    Notes: each([...it.degraded ?? [], ...it.notes ?? []]),
  }), own.map((problem) => problemBlock(problem, true))];
}

function networkDetails(it) {
  const spaces = (more.spaces ?? []).filter((space) => space.network_id === it.id);
  // Nobody runs out of IPv6 addresses.
  const used = (space) => (Number(space.size) > 2 ** 32 ? `${space.used} used` : said(`${space.used} of ${space.size} used`, space.warning ? 'doubtful' : ''));
  return facts({
    Driver: `${it.driver}${it.options?.encrypted ? ', encrypted' : ''}${it.internal ? ', internal' : ''}`,
    Subnets: each(spaces.map((space) => [space.space, make('br', {}), used(space)])),
  });
}

const chosenHost = () => cluster.hosts.find(({ name }) => name === view.host);

function showDetails() {
  const [kind, found, details] = [
    ['container', chosenHost()?.containers.find((it) => isContainer(it, view.container, view.network)), containerDetails],
    ['host', chosenHost(), hostDetails],
    ['service', cluster.services.find((it) => it.name === view.service && it.network_name === view.network), serviceDetails],
    ['network', cluster.networks.find(({ name }) => name === view.network), networkDetails],
  ].find(([key]) => view[key]) ?? [];
  byId('details').hidden = !kind;
  show('details', kind && [link({}, { class: 'close' }, 'Close'), make('h2', { id: 'subject', tabindex: -1 }, `${capital(kind)} ${view[kind]}`),
    found ? details(found) : faint('This item no longer exists.')]);
}

function showAll() {
  if (!cluster.byId) return;
  const narrowed = narrow();
  byId('picture').className = view.host || view.q ? 'hosts-first' : '';
  if (!document.body.classList.contains('stale')) showVerdict();
  showLegend();
  showDetails();
  showTalk(narrowed);
  showPolicies(narrowed);
  showServices(narrowed);
  showHosts(narrowed);
  showEvents(narrowed);
}

// Asking: one round at a time, and none while the page is hidden

async function askForMore() {
  const host = !view.container && chosenHost();
  if (host && host.state !== 'failed') more = { for: host.id, ways: await get(`/ways?host=${host.id}`) };
  else if (view.network && !view.service && !view.container) more = { for: view.network, ...await get('/v1/ipam/usage') };
}

let updatedAt;
function showStale(title, advice) {
  document.body.classList.add('stale');
  headline('waiting', '?', title);
  show('problems', make('p', {}, prose(advice)), updatedAt && faint(`The information below is from ${updatedAt.toLocaleString()}.`));
}
const showLost = (advice) => showStale(updatedAt ? 'The connection to netnode was lost' : 'There is no connection to netnode', advice);

function showFailure({ name, message, status }) {
  isRefused = status === 401;
  if (isRefused) tabs.postMessage('');
  if (isRefused && !secret) showStale('This link is incomplete', 'Open the whole link that `netdbctl dashboard` prints, including the secret after the #.');
  else if (isRefused) showStale('This link has expired', 'Open the newest link from `netdbctl dashboard`.');
  else if (name === 'Unreachable') showLost('netnode, `netdbctl dashboard` or your SSH tunnel has stopped. Start it again, and open the newest link.');
  else showStale('The dashboard could not be updated', `${capital(message)}.`);
}

let timer;
let isAsking = false;
async function refresh() {
  if (isAsking) return;
  clearTimeout(timer);
  if (document.hidden) return;
  isAsking = true;
  timer = setTimeout(showLost, 8000, 'netnode is not responding.');
  try {
    learn(...await Promise.all([`/overview?after=${cluster.version}`, '/v1/networks', '/v1/services'].map(get)));
    clearTimeout(timer);
    [updatedAt, isRefused] = [new Date(), false];
    noteFaults();
    document.body.classList.remove('stale');
    showAll();
    await askForMore().then(showDetails, () => {});
  } catch (error) {
    showFailure(error);
  }
  clearTimeout(timer);
  isAsking = false;
  timer = setTimeout(refresh, cluster.period_ms ?? 2000);
}

addEventListener('hashchange', ({ oldURL }) => {
  const before = secret;
  readView();
  if (secret !== before) return location.reload();
  byId('filter').value = view.q ?? '';
  more = {};
  showAll();
  (byId('subject') ?? focusable(byId('picture')).find(({ href }) => href === oldURL))?.focus();
  return askForMore().then(showDetails, () => {});
});
// A new search covers the whole cluster, so it closes the details.
byId('filter').addEventListener('input', ({ target }) => {
  view = { q: target.value };
  history.replaceState(null, '', linkTo({}));
  showAll();
});
addEventListener('click', ({ target }) => {
  if (target.dataset.copy) copy(target.dataset.copy, target);
  if (target.id === 'share') copy(`${location.origin}/#${secret}&${location.hash.slice(1)}`, target);
});
addEventListener('keydown', ({ key }) => {
  if (key === 'Escape' && !byId('details').hidden) location.hash = linkTo({});
});
addEventListener('resize', showAll);
document.addEventListener('visibilitychange', refresh);
readView();
byId('filter').value = view.q ?? '';
refresh();
