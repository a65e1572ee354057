import { toast } from "./toast";

export const say = (text: string, id?: string) => toast(text, { link: id ? { label: "View deployment", options: { to: "/deployments/$id", params: { id } } } : undefined });
