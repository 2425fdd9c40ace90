// Bundles CodeMirror into one file, and writes the licenses of the packages in it next to it: node build.js [FOLDER]

import { createHash } from "node:crypto";
import { mkdir, readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { build } from "esbuild";

const folder = process.argv[2] ?? "../../kvcore/http/static/codemirror";

// hatch_build.py computes the same digest, to tell whether a bundle is up to date.
const digest = createHash("sha256");
for (const name of ["build.js", "codemirror.js", "package-lock.json", "package.json"]) {
  digest.update(await readFile(name));
}

const { metafile } = await build({
  entryPoints: ["codemirror.js"],
  outfile: join(folder, "codemirror.js"),
  bundle: true,
  format: "esm",
  target: "es2022",
  minify: true,
  metafile: true,
  banner: { js: "/* CodeMirror 6, bundled by scripts/codemirror. See LICENSE. */" },
  footer: { js: `/* Sources: ${digest.digest("hex")} */` },
});

const packages = new Set(
  Object.keys(metafile.inputs).flatMap((path) => path.match(/^node_modules\/((?:@[^/]+\/)?[^/]+)/)?.[1] ?? []),
);
/** @type {Map<string, string[]>} */
const licenses = new Map();
for (const name of [...packages].sort()) {
  const { version } = JSON.parse(await readFile(`node_modules/${name}/package.json`, "utf8"));
  const license = await readFile(`node_modules/${name}/LICENSE`, "utf8");
  licenses.set(license, [...(licenses.get(license) ?? []), `${name} ${version}`]);
}
const texts = [...licenses].map(([license, names]) => `${names.join("\n")}\n\n${license.trim()}\n`);
await mkdir(folder, { recursive: true });
await writeFile(join(folder, "LICENSE"), texts.join(`\n${"-".repeat(80)}\n\n`));
