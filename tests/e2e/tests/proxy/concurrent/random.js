// Reproducible random choices.
const { createHash } = require("crypto");

/** Xorshift32, seeded with any values. */
class Random {
  #state;

  constructor(...seeds) {
    this.#state = createHash("sha256").update(seeds.join(" ")).digest().readInt32BE() | 1;
  }

  below(bound) {
    this.#state ^= this.#state << 13;
    this.#state ^= this.#state >>> 17;
    this.#state ^= this.#state << 5;
    return Math.floor(((this.#state >>> 0) / 2 ** 32) * bound);
  }

  pick(items) {
    return items[this.below(items.length)];
  }

  shuffle(items) {
    const rest = [...items];
    return items.map(() => rest.splice(this.below(rest.length), 1)[0]);
  }
}

module.exports = { Random };
