// The ring as a drawing: an arc for each replica of each partition, the first replica outermost.
// A narrow band outside shows the partitions that move, in the colour of the receiving node.

import { $, el, setText, render } from "./element.js";

const OUTER_RADIUS = 172;
const ROW_WIDTHS = [40, 15, 15];
const GAP = 3;
const MOVE_BAND = [OUTER_RADIUS + 5, OUTER_RADIUS + 11];
/** The maximum number of partitions drawn. Beyond it, each arc stands for several. */
const DRAWN_MAX = 1024;
/** The minimum width of the chosen partition, as a share of the ring. */
const WEDGE_MIN = 1 / 64;
/** With more partitions than this, omit the separators, which would hide the arcs. */
const SEAMS_MAX = 128;

const pointAt = (radius, turn) => {
  const angle = turn * 2 * Math.PI - Math.PI / 2;
  return `${(radius * Math.cos(angle)).toFixed(2)} ${(radius * Math.sin(angle)).toFixed(2)}`;
};

const arc = (from, to, outer, inner) =>
  `M${pointAt(outer, from)} A${outer} ${outer} 0 0 1 ${pointAt(outer, to)} ` +
  `L${pointAt(inner, to)} A${inner} ${inner} 0 0 0 ${pointAt(inner, from)} Z`;

export class RingView {
  svg = $("ring");
  selected = null;
  markedKey = null;
  focus = null;

  /** `view` provides colours and states. */
  constructor(view) {
    this.view = view;
    this.svg.addEventListener("keydown", (event) => {
      const by = {
        ArrowRight: 1,
        ArrowDown: 1,
        ArrowLeft: -1,
        ArrowUp: -1,
        PageUp: -16,
        PageDown: 16,
      }[event.key];
      const to =
        event.key === "Home" ? 0 : event.key === "End" ? -1 : by && (this.selected ?? -1) + by;
      if (event.key === "Escape") {
        this.select(null);
        return;
      }
      if (to === undefined) return;
      event.preventDefault();
      this.select(to);
    });
    this.svg.addEventListener("pointermove", (event) => {
      const partition = event.target.dataset?.partition;
      if (partition !== undefined) this.select(Number(partition));
    });
    this.svg.addEventListener("pointerleave", () => this.select(this.markedKey?.partition ?? null));
  }

  /** Redraws the ring if it has changed. */
  draw() {
    const { ring } = this.view;
    const states = this.view.order.map((name) => this.view.stateOf(name));
    render(this.svg, [ring, states], () => this.parts(ring));
    setText($("h-ring"), ring.site ? `Ring of site ${ring.site}` : "Ring");
    this.svg.setAttribute("aria-valuemax", ring.partitions.length - 1);
    this.paint();
  }

  parts(ring) {
    const partitionCount = ring.partitions.length;
    const step = Math.ceil(partitionCount / DRAWN_MAX);
    const sector = (partition, outer, inner) =>
      arc(partition / partitionCount, Math.min(1, (partition + step) / partitionCount), outer, inner);
    const rows = ROW_WIDTHS.slice(0, Math.min(ring.n, ring.partitions[0].replicas.length));
    this.inner = OUTER_RADIUS - rows.reduce((sum, width) => sum + width + GAP, -GAP);
    const drawn = ring.partitions.filter(({ partition }) => partition % step === 0);
    const arcs = drawn.flatMap(({ partition, replicas }) => {
      let outer = OUTER_RADIUS;
      return rows.map((width, row) => {
        const node = replicas[row];
        const path = el("path", {
          d: sector(partition, outer, outer - width),
          class: `arc r${row} ${this.view.colour(node)} ${this.view.stateOf(node)}`,
        });
        Object.assign(path.dataset, { partition, node });
        outer -= width + GAP;
        return path;
      });
    });
    const moves = new Map(
      (ring.moving ?? []).map((move) => [move.partition - (move.partition % step), move]),
    );
    const moving = [...moves].map(([partition, { to, from }]) =>
      el("path", {
        d: sector(partition, MOVE_BAND[1], MOVE_BAND[0]),
        class: `moving ${this.view.colour(to[0] ?? from[0])}`,
      }),
    );
    this.svg.classList.toggle("seams", partitionCount <= SEAMS_MAX);
    if (1 < step)
      setText($("ring-help"), `One of every ${step} partitions is drawn; use the arrow keys to select any.`);
    return [
      ...arcs,
      el("g", { class: "movers" }, ...moving),
      el("g", { class: "marks" }),
      el("g", { class: "words" }),
    ];
  }

  /** Highlights the arcs of one node, or of none. */
  focusOn(node) {
    this.focus = node;
    this.paint();
  }

  /** Chooses a partition, or none for null. */
  select(partition) {
    const partitionCount = this.view.ring?.partitions.length;
    if (!partitionCount) return;
    this.selected = partition === null ? null : (partition + partitionCount) % partitionCount;
    this.paint();
  }

  /** Marks the token of a key, or removes the mark for null. */
  mark(markedKey) {
    this.markedKey = markedKey;
    this.select(markedKey?.partition ?? null);
  }

  paint() {
    const { ring } = this.view;
    const markedPartition = this.markedKey?.partition;
    for (const path of this.svg.querySelectorAll(".arc")) {
      const other = this.focus
        ? path.dataset.node !== this.focus
        : markedPartition !== undefined && Number(path.dataset.partition) !== markedPartition;
      path.classList.toggle("off", other);
    }
    const partitionCount = ring.partitions.length;
    const marks = this.selected === null ? [] : this.wedge(ring, partitionCount);
    if (this.markedKey) {
      const turn = Number(BigInt(this.markedKey.token) >> 11n) / 2 ** 53;
      const [x1, y1] = pointAt(OUTER_RADIUS + 3, turn).split(" ");
      const [x2, y2] = pointAt(OUTER_RADIUS + 14, turn).split(" ");
      marks.push(
        el("line", { x1, y1, x2, y2, class: "token" }),
        el("circle", { cx: x2, cy: y2, r: 6, class: "token" }),
      );
    }
    this.svg.querySelector(".marks").replaceChildren(...marks);
    this.svg.querySelector(".words").replaceChildren(...this.centreLabels(ring, partitionCount));
  }

  /** The chosen partition, drawn wide enough to be visible. */
  wedge(ring, partitionCount) {
    const half = Math.max(1 / partitionCount, WEDGE_MIN) / 2;
    const middle = (this.selected + 0.5) / partitionCount;
    const [from, to] = [middle - half, middle + half];
    let outer = OUTER_RADIUS + 3;
    const { replicas } = ring.partitions[this.selected];
    const rows = ROW_WIDTHS.slice(0, Math.min(ring.n, replicas.length)).map((width, row) => {
      const d = arc(from, to, outer, outer - width - GAP);
      outer -= width + GAP;
      const colourClass = this.view.colour(replicas[row]);
      return el("path", { d, class: `slice ${colourClass} ${this.view.stateOf(replicas[row])}` });
    });
    const frame = arc(from, to, OUTER_RADIUS + 3, outer);
    const ground = el("path", { d: frame, class: "ground" });
    return [ground, ...rows, el("path", { d: frame, class: "chosen" })];
  }

  centreLabels(ring, partitionCount) {
    if (this.selected === null) {
      const { moving } = ring;
      this.svg.setAttribute("aria-valuetext", "none chosen");
      this.svg.removeAttribute("aria-valuenow");
      return [
        el("text", { class: "big", y: 2 }, String(partitionCount)),
        el("text", { y: 22 }, "partitions"),
        el(
          "text",
          { y: 42, class: moving?.length ? "warn" : "muted" },
          moving?.length ? `${moving.length} moving` : `ring ${ring.epoch} · ${ring.state}`,
        ),
      ];
    }
    const replicas = ring.partitions[this.selected].replicas.slice(0, ring.n);
    const move = ring.moving?.find(({ partition }) => partition === this.selected);
    const moves = move ? `, moving to ${move.to.join(" and ")}` : "";
    this.svg.setAttribute("aria-valuenow", this.selected);
    this.svg.setAttribute(
      "aria-valuetext",
      `partition ${this.selected} of ${partitionCount}: ${replicas.join(", ")}${moves}`,
    );
    const top = -14 - 9 * (replicas.length - 1);
    return [
      el("text", { class: "muted", y: top - 4 }, "partition"),
      el("text", { class: "big", y: top + 28 }, String(this.selected)),
      ...replicas
        .slice(0, 5)
        .map((node, row) =>
          el(
            "text",
            { y: top + 52 + 18 * row, class: this.view.colour(node) },
            el("tspan", { class: "chip" }, "■ "),
            `${node}${this.view.stateOf(node) === "up" ? "" : ` ${this.view.stateOf(node)}`}`,
          ),
        ),
      move
        ? el(
            "text",
            { class: "warn", y: top + 54 + 18 * Math.min(5, replicas.length) },
            `→ ${move.to.join(", ") || "nobody"}`,
          )
        : null,
    ].filter(Boolean);
  }
}
