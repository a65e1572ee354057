/** The files of a Compose project, as the user pastes or picks them. */

/** The text of each file by its path. */
export type Files = Record<string, string>;

export const COMPOSE_FILE = "compose.yaml";
/** The server's limit for a request is 1 MiB. */
const MAX_BYTES = 900_000;

export const isComposeFileName = (path: string) => /^(docker-)?compose\.ya?ml$/.test(path);
export const hasComposeServices = (text: string) => /^["']?services["']?\s*:/m.test(text);

/** Adds picked files to a project. The main Compose file is stored as `COMPOSE_FILE`, whatever its name. */
export function withFiles(files: Files, picked: Files): Files {
  const names = Object.keys(picked);
  const isCandidate = (name: string) => /\.ya?ml$/i.test(name) && !name.includes(".override.") && hasComposeServices(picked[name] ?? "");
  // A further YAML file is a companion once the project has a main file, because `include` or `extends` may name it.
  const main = names.find(isComposeFileName) ?? (files[COMPOSE_FILE]?.trim() ? undefined : names.find(isCandidate));
  const merged = { ...files, ...Object.fromEntries(Object.entries(picked).map(([name, text]) => [name === main ? COMPOSE_FILE : name, text])) };
  if (new Blob(Object.values(merged)).size > MAX_BYTES) throw new Error("The files are too large for the browser. Run `optimus deploy` in their folder instead.");
  return merged;
}

export async function readFiles(picked: File[]): Promise<Files> {
  const read = async (file: File) => {
    if (file.size > MAX_BYTES) throw new Error(`${file.name} is too large for the browser. Run \`optimus deploy\` in its folder instead.`);
    try {
      return [file.name, new TextDecoder("utf-8", { fatal: true }).decode(await file.arrayBuffer())] as const;
    } catch {
      throw new Error(`${file.name} is not UTF-8 text. Run \`optimus deploy\` in its folder instead.`);
    }
  };
  return Object.fromEntries(await Promise.all(picked.map(read)));
}
