// The kernel module of the book's recipe.
#include <linux/module.h>

static int __init shiny_init(void)
{
	pr_info("shiny: hello\n");
	return 0;
}

// The kernel refuses to unload a module without an exit function.
static void __exit shiny_exit(void)
{
}

module_init(shiny_init);
module_exit(shiny_exit);
MODULE_DESCRIPTION("Logs a greeting");
MODULE_LICENSE("Dual MIT/GPL");
