import tailwind from "@tailwindcss/vite";
import react from "@vitejs/plugin-react";
import { defineConfig } from "vite";

/** The overview's imports form one file instead of over 40, and most other pages use them too. `shell` keeps the first load out of it. */
const CHUNKS = [
  { name: "shell", tags: ["$initial" as const], priority: 1 },
  { name: "common", test: /features\/overview\/overview-page/ },
];

export default defineConfig({
  plugins: [react(), tailwind()],
  build: {
    outDir: "dist/site",
    target: "es2022",
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    rolldownOptions: { output: { codeSplitting: { groups: CHUNKS } } },
  },
  // `npm run dev` beside `optimus dev`; log in there first.
  server: { proxy: { "/v1": { target: "https://127.0.0.1:7600", secure: false, changeOrigin: true } } },
});
