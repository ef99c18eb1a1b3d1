// SPDX-License-Identifier: MIT OR Apache-2.0
/* Shows a greeting in /proc/greeting. Built with -DBROKEN, it writes one byte past its buffer. */
#include <linux/module.h>
#include <linux/proc_fs.h>
#include <linux/seq_file.h>
#include <linux/slab.h>

static char *name = "world";
module_param(name, charp, 0444);

static int show(struct seq_file *file, void *unused)
{
	size_t size = strlen("hello, ") + strlen(name);
	char *text;

#ifndef BROKEN
	size += 1; /* for the NUL */
#endif
	text = kmalloc(size, GFP_KERNEL);
	if (!text)
		return -ENOMEM;
	sprintf(text, "hello, %s", name);
	seq_printf(file, "%s\n", text);
	kfree(text);
	return 0;
}

static int __init greeting_init(void)
{
	return proc_create_single("greeting", 0444, NULL, show) ? 0 : -ENOMEM;
}

static void __exit greeting_exit(void)
{
	remove_proc_entry("greeting", NULL);
}

module_init(greeting_init);
module_exit(greeting_exit);
MODULE_DESCRIPTION("An example for fleetbox");
MODULE_LICENSE("Dual MIT/GPL");
