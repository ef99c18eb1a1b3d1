/* Each function has a bug if BROKEN is 1. debug-kernel.sh builds two modules from each, by defining PLANTED as its name. */
#include <kunit/test.h>
#include <linux/delay.h>
#include <linux/module.h>
#include <linux/slab.h>

#define CASE static __maybe_unused noinline void

static DEFINE_MUTEX(first);
static DEFINE_MUTEX(second);
static DEFINE_SPINLOCK(spinlock);
/* The compiler would warn of some bugs, or remove them. */
static volatile int broken = BROKEN;

static void *allocate(size_t size)
{
	void *block = kzalloc(size, GFP_KERNEL);

	OPTIMIZER_HIDE_VAR(block);
	return block;
}

CASE overflow(void)
{
	char *block = allocate(32);

	WRITE_ONCE(block[31 + broken], 1);
	kfree(block);
}

CASE use_after_free(void)
{
	char *block = allocate(32);

	if (broken)
		kfree(block);
	WRITE_ONCE(block[0], 1);
	if (!broken)
		kfree(block);
}

CASE double_free(void)
{
	char *block = allocate(32);

	kfree(block);
	kfree(broken ? block : NULL);
}

CASE leak(void)
{
	int count;

	/* A stale pointer on the stack can hide a single block. */
	for (count = 0; count < 10; count++) {
		char *block = memset(allocate(200), 'x', 200);

		kfree(broken ? NULL : block);
	}
}

CASE shift(void)
{
	pr_info("%u\n", 1U << (31 + broken));
}

static void lock_both(struct mutex *outer, struct mutex *inner)
{
	mutex_lock(outer);
	mutex_lock(inner);
	mutex_unlock(inner);
	mutex_unlock(outer);
}

CASE lock_order(void)
{
	lock_both(&first, &second);
	lock_both(broken ? &second : &first, broken ? &first : &second);
}

CASE lock_kept(void)
{
	mutex_lock(&first);
	if (!broken)
		mutex_unlock(&first);
}

CASE unlock_twice(void)
{
	lock_both(&first, &second);
	if (broken)
		mutex_unlock(&first);
}

CASE lock_freed(void)
{
	struct mutex *lock = allocate(sizeof(*lock));

	mutex_init(lock);
	mutex_lock(lock);
	if (!broken)
		mutex_unlock(lock);
	kfree(lock);
}

CASE lock_not_initialized(void)
{
	spinlock_t *lock = allocate(sizeof(*lock));

	if (!broken)
		spin_lock_init(lock);
	spin_lock(lock);
	spin_unlock(lock);
	kfree(lock);
}

CASE sleep_in_spinlock(void)
{
	spin_lock(&spinlock);
	kfree(kmalloc(32, broken ? GFP_KERNEL : GFP_ATOMIC));
	spin_unlock(&spinlock);
}

CASE rcu_without_lock(void)
{
	static int __rcu *shared;

	if (!broken)
		rcu_read_lock();
	pr_info("%p\n", rcu_dereference(shared));
	if (!broken)
		rcu_read_unlock();
}

CASE list_twice(void)
{
	struct list_head entries[2];
	LIST_HEAD(list);

	list_add(&entries[0], &list);
	list_add(&entries[!broken], &list);
}

/* The health check does not know this report's wording. */
CASE negative_timeout(void)
{
	schedule_timeout_interruptible(broken ? -1 : 1);
}

#ifdef IS_unit_test
static void adds(struct kunit *test)
{
	KUNIT_EXPECT_EQ(test, 1 + 1 + broken, 2);
}

static struct kunit_case cases[] = { KUNIT_CASE(adds), {} };
static struct kunit_suite suite = { .name = "planted", .test_cases = cases };
kunit_test_suite(suite);
#else
static int start(void)
{
	PLANTED();
	return 0;
}
module_init(start);
#endif
MODULE_LICENSE("Dual MIT/GPL");
